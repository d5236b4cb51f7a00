// Package backups finds the moment of a backup, and brings its records from the nodes that have
// them and to the ranges that are to have them again. It does not know how a backup is stored.
package backups

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Options configure Backups.
type Options struct {
	Router *router.Router
	Store  *store.Store
	Peers  *rpc.Peers
	Events *events.Gateway
	// Number returns 64 random bits, which name a try of a backup.
	Number func() uint64
}

// Backups makes backups through one node. Safe for concurrent use.
type Backups struct {
	opts Options
	run  *router.Runtime
}

// New returns the backups of a node.
func New(o Options) *Backups { return &Backups{opts: o, run: o.Router.Runtime()} }

// Snapshot is one moment of the whole cluster, which nodes keep until End, or until nobody has
// asked for it for a minute.
type Snapshot struct {
	Number uint64
	At     base.Timestamp // it has all that was stamped up to here, and nothing later
	Pause  time.Duration  // for which writes have waited, where it took longest
	Ranges []Range        // in the order of their spans
}

// Range is a range with the node that has its records.
type Range struct {
	wire.SavedRange
	Node base.NodeID
}

// Nodes returns the nodes that have the ranges.
func (m *Snapshot) Nodes() (list []base.NodeID) {
	for _, r := range m.Ranges {
		if !slices.Contains(list, r.Node) {
			list = append(list, r.Node)
		}
	}
	return list
}

const (
	// maxAttempts is how often a moment is looked for. The first holds are short, for clusters whose
	// nodes are near each other.
	maxAttempts = 10
	firstHold   = 250 * time.Millisecond
	maxHold     = 2 * time.Second
	// noLeaderDelay is the pause behind a try that held nothing, because a range had no orderer.
	noLeaderDelay = time.Second
	// pauseFactor is how many times as long as a hold the pause behind it is, so that clients get on.
	pauseFactor = 10
	// takeTimeout bounds the time for a snapshot. The holds bound it too.
	takeTimeout = 5 * time.Second
	readTimeout = 5 * time.Second
)

// Begin finds a moment at which all ranges are still, but for those in some spans, which it leaves
// out. done is called once, on a goroutine that must not be blocked.
func (b *Backups) Begin(ctx context.Context, excluded []base.Span, done func(*Snapshot, error)) {
	b.startAttempt(ctx, 1, firstHold, excluded, done)
}

// ExcludedSpans returns what the keyspaces and topics have that a backup leaves out: those with
// some names, and those that are being restored.
func (b *Backups) ExcludedSpans(ctx context.Context, names []string) (list []base.Span, err error) {
	owners, err := b.Catalogue(ctx, 0)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		if !slices.ContainsFunc(owners, func(o Owner) bool { return o.Name() == name }) {
			return nil, fault.New(fault.NotFound, "there is no keyspace or topic %q to leave out",
				name).WithRemedy("see almanac keyspace list and almanac topic list")
		}
	}
	for i := range owners {
		if o := &owners[i]; slices.Contains(names, o.Name()) || b.beingRestored(ctx, o) {
			list = append(list, o.Span())
		}
	}
	return list, nil
}

// beingRestored reports whether o is, or may be about to become, the target of a restore. It is
// false for a keyspace or topic that has an interim name but holds a user's data.
func (b *Backups) beingRestored(ctx context.Context, o *Owner) bool {
	if !o.hasInterimName() {
		return false
	}
	c, err := b.inspect(ctx, o)
	return err != nil || c.partial(o) || c.lastWrite == 0
}

// Explain has an error of Begin name what its range belongs to, so that the caller can leave that
// out.
func (b *Backups) Explain(ctx context.Context, err error) error {
	cause := fault.As(err)
	if cause.Range <= base.SystemRange {
		return err
	}
	ranges, _ := b.opts.Router.Ranges(ctx, catalogue.RangesSpan(), 0)
	owners, _ := b.Catalogue(ctx, 0)
	for i := range owners {
		o := &owners[i]
		if slices.ContainsFunc(ranges, func(d base.RangeDescriptor) bool {
			return d.Range == cause.Range && o.Span().Contains(d.Span)
		}) {
			return cause.WithRemedy("see `almanac cluster ranges`, and try again; --without %s saves all but %s %q",
				fault.Word(o.Name()), o.kind(), o.Name())
		}
	}
	return err
}

// Name returns the name of the keyspace or topic.
func (o *Owner) Name() string {
	if o.Topic != nil {
		return o.Topic.Name
	}
	return o.Keyspace.Name
}

func (o *Owner) kind() string {
	if o.Topic != nil {
		return "topic"
	}
	return "keyspace"
}

// startAttempt is the n-th try.
func (b *Backups) startAttempt(
	ctx context.Context, n int, hold time.Duration, excluded []base.Span, done func(*Snapshot, error),
) {
	t := &attempt{Backups: b, ctx: ctx, holdDuration: hold, excluded: excluded, snapshot: Snapshot{Number: b.opts.Number()}}
	if err := ctx.Err(); err != nil {
		done(nil, fault.Wrap(fault.Cancelled, err, "the caller went away"))
		return
	}
	t.done = func(err error) {
		if err == nil {
			done(&t.snapshot, nil)
			return
		}
		t.end()
		pause, next := pauseFactor*hold, min(2*hold, maxHold)
		switch {
		case !t.began:
			pause, next = noLeaderDelay, hold
		case n == 1 || fault.KindOf(err) == fault.WrongRange: // there was a short disturbance, or a split
			pause = hold
		}
		until, limited := ctx.Deadline()
		// so that the caller hears why
		if n == maxAttempts || ctx.Err() != nil || limited && time.Until(until) < pause+2*next {
			done(nil, fault.Wrap(fault.Unavailable, err, "there was no moment at which all ranges were still").
				OnRange(fault.As(err).Range).
				WithRemedy("see `almanac cluster status`, and try again"))
			return
		}
		b.run.AfterFunc(pause, func() { b.startAttempt(ctx, n+1, next, excluded, done) })
	}
	t.begin()
}

// attempt is one try to find a moment. Its steps follow one another.
type attempt struct {
	*Backups
	ctx          context.Context
	holdDuration time.Duration // of the holds
	excluded     []base.Span   // whose ranges are left out
	snapshot     Snapshot
	known        []base.RangeDescriptor // as the catalogue had them
	asOf         base.Timestamp         // at this time
	nodes        []base.NodeID          // that order ranges
	held         []base.NodeID          // those that have answered since, and hold them
	began        bool                   // writes wait, or have waited
	done         func(error)            // called once
}

// begin finds out which ranges there are.
func (t *attempt) begin() {
	t.readRanges(func(all []base.RangeDescriptor, at base.Timestamp, err error) {
		if err != nil {
			t.done(err)
			return
		}
		t.known, t.asOf = all, at
		t.run.Background(t.findLeaders)
	})
}

// readRanges reads the records of ranges that have changed since it was last called; at first all. They
// are as of a new timestamp.
func (t *attempt) readRanges(done func([]base.RangeDescriptor, base.Timestamp, error)) {
	request := wire.ReadRequest{
		Reads: []wire.Read{{Span: catalogue.RangesSpan(), Options: mvcc.RangeOptions{MinMod: t.asOf}}},
	}
	t.opts.Router.BeginReadAt(t.ctx, readTimeout, request, 0, func(reply wire.ReadReply, err error) {
		if err != nil {
			done(nil, 0, err)
			return
		}
		list, err := mvcc.DecodeValues(reply.Results[0].KVs, catalogue.RangeTable.Decode)
		done(slices.DeleteFunc(list, func(d base.RangeDescriptor) bool { return wire.Within(t.excluded, &d) }),
			reply.At, err)
	})
}

// findLeaders finds out which nodes order the ranges. No write waits yet, so nodes that are down or
// frozen do no harm. Once all ranges have an orderer, nobody waits for the other nodes.
func (t *attempt) findLeaders() {
	var led []wire.HeldRange
	t.broadcast(nodesOf(t.known), wire.MethodBackupHold, &wire.BackupHold{Backup: t.snapshot.Number, Exclude: t.excluded},
		t.holdDuration, func(from base.NodeID, body []byte) error {
			var all wire.BackupHeld
			err := all.Decode(body)
			if len(all.Ranges) > 0 {
				t.nodes, led = append(t.nodes, from), append(led, all.Ranges...)
			}
			if err == nil && len(led) >= len(t.known) && checkCovered(t.known, led) == nil {
				return errEnough
			}
			return err
		}, func(error) {
			if err := checkCovered(t.known, led); err != nil {
				t.done(err)
				return
			}
			t.hold()
		})
}

// nodesOf returns the nodes that have a replica of any of the ranges, in ascending order.
func nodesOf(ranges []base.RangeDescriptor) (nodes []base.NodeID) {
	for i := range ranges {
		for _, r := range ranges[i].Replicas {
			if !slices.Contains(nodes, r.Node) {
				nodes = append(nodes, r.Node)
			}
		}
	}
	slices.Sort(nodes)
	return nodes
}

// hold has these nodes hold their ranges, until all are still.
func (t *attempt) hold() {
	t.began = true
	request := &wire.BackupHold{Backup: t.snapshot.Number, LastMS: uint32(t.holdDuration.Milliseconds()), Exclude: t.excluded}
	var held []wire.HeldRange
	t.broadcast(t.nodes, wire.MethodBackupHold, request, t.holdDuration, func(from base.NodeID, body []byte) error {
		var all wire.BackupHeld
		err := all.Decode(body)
		t.held, held = append(t.held, from), append(held, all.Ranges...)
		return err
	}, func(error) { // if a node is gone, others may order its ranges already
		// The system range is still, too. So what is new there is all that has changed. This read
		// gets its timestamp now, when all ranges are still, so it can be the moment.
		t.readRanges(func(changed []base.RangeDescriptor, at base.Timestamp, err error) {
			if err == nil {
				err = checkCovered(append(t.known, changed...), held)
			}
			if err != nil {
				t.done(err)
				return
			}
			t.snapshot.At = at
			t.run.Background(t.take)
		})
	})
}

// checkCovered returns an error if some key of the ranges in the catalogue was in none of those that
// nodes have named, or in one that was not still.
func checkCovered(all []base.RangeDescriptor, reported []wire.HeldRange) error {
	var spans []base.Span
	for i := range reported {
		if reported[i].Reason == "" {
			spans = append(spans, reported[i].Span)
		}
	}
	spans = base.Union(spans)
	for i := range all {
		d := &all[i]
		j, found := slices.BinarySearchFunc(spans, d.Span.Start, func(s base.Span, key []byte) int {
			return bytes.Compare(s.Start, key)
		})
		if !found {
			j--
		}
		if j >= 0 && spans[j].Contains(d.Span) {
			continue
		}
		j = slices.IndexFunc(reported, func(r wire.HeldRange) bool { return r.Range == d.Range && r.Reason != "" })
		if j >= 0 {
			return fault.New(fault.Busy, "%s", reported[j].Reason).OnRange(d.Range)
		}
		return fault.New(fault.WrongRange, "no node that answers leads range %d", d.Range).OnRange(d.Range)
	}
	return nil
}

// take has all nodes take their snapshots.
func (t *attempt) take() {
	request := &wire.BackupTake{Backup: t.snapshot.Number, At: t.snapshot.At}
	t.broadcast(t.held, wire.MethodBackupTake, request, takeTimeout, func(from base.NodeID, body []byte) error {
		var taken wire.BackupTaken
		err := taken.Decode(body)
		t.snapshot.Pause = max(t.snapshot.Pause, taken.Pause)
		for _, r := range taken.Ranges {
			t.snapshot.Ranges = append(t.snapshot.Ranges, Range{r, from})
		}
		return err
	}, func(err error) {
		slices.SortFunc(t.snapshot.Ranges, func(a, b Range) int { return bytes.Compare(a.Span.Start, b.Span.Start) })
		t.done(err)
	})
}

// errEnough says that no other answer is needed.
var errEnough = errors.New("enough")

// broadcast asks nodes, and hands each answer to a function, one at a time, until that returns errEnough.
// Then it calls done with an error if there was another one.
func (b *Backups) broadcast(
	nodes []base.NodeID, m wire.Method, body wire.Body, timeout time.Duration,
	onResponse func(from base.NodeID, body []byte) error, done func(error),
) {
	var mu sync.Mutex
	var failed error
	left := len(nodes)
	if left == 0 {
		done(fault.New(fault.Unavailable, "no node answers"))
		return
	}
	for _, node := range nodes {
		b.opts.Peers.Call(node, m, 0, body.Append(nil), timeout, func(reply []byte, err error) {
			mu.Lock()
			if left == 0 { // done was called
				mu.Unlock()
				return
			}
			if err == nil {
				err = onResponse(node, reply)
			}
			if left--; err == errEnough {
				left, failed = 0, nil
			} else if failed == nil {
				failed = err
			}
			over, err := left == 0, failed
			mu.Unlock()
			if over {
				b.run.Background(func() { done(err) })
			}
		})
	}
}

// end has all nodes drop what they have for a try.
func (t *attempt) end() { t.drop(t.snapshot.Number, t.nodes) }

func (b *Backups) drop(number uint64, nodes []base.NodeID) {
	for _, node := range nodes {
		b.opts.Peers.Call(node, wire.MethodBackupEnd, 0, (&wire.BackupEnd{Backup: number}).Append(nil), readTimeout,
			func([]byte, error) {})
	}
}

// End says that nobody needs a moment any more. nodes are those that have its ranges.
func (b *Backups) End(number uint64, nodes []base.NodeID) { b.drop(number, nodes) }

// Read returns records of a range as of a moment. It leaves them out if they are those that the
// caller knows.
func (b *Backups) Read(
	ctx context.Context, node base.NodeID, r base.RangeID, request *wire.BackupRead,
) (wire.BackupRecords, error) {
	ctx, cancel := b.opts.Router.Bound(ctx)
	defer cancel()
	type response struct {
		wire.BackupRecords
		err error
	}
	responses := make(chan response, 1)
	b.opts.Peers.CallBulk(node, wire.MethodBackupRead, r, request.Append(nil), readTimeout, func(body []byte, err error) {
		var a response
		if a.err = err; err == nil {
			a.err = a.Decode(body)
		}
		responses <- a
	})
	select {
	case a := <-responses:
		return a.BackupRecords, a.err
	case <-ctx.Done():
		return wire.BackupRecords{}, fault.Wrap(fault.Deadline, ctx.Err(), "node %d did not read its snapshot in time",
			node)
	}
}
