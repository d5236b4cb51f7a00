package txn

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// An event may have a guard: compares that decide, once the event is due, whether groups get it.
// The node that orders the event's range decides, in transactions: each evaluates the guards of
// many events at a snapshot, and commits what becomes of the events if nothing has changed that the
// guards look at. So a write that was acknowledged before the event was due always counts.

// maxDecisions is how many guards one transaction decides at most.
const maxDecisions = 256

// decideTimeout is how long one transaction may take. Guards on other keys wait meanwhile.
const decideTimeout = 2 * time.Second

// Decide has this node decide about all events of a range whose guards are due. It does not wait
// for the end, and may be called by a worker. What cannot be decided is left to the next call.
func (t *Transactions) Decide(r base.RangeID) {
	t.mu.Lock()
	_, runs := t.deciding[r]
	t.deciding[r] = runs // if true, guards may have fallen due that the present run has not seen
	t.mu.Unlock()
	if !runs {
		t.wait(func(ranges Ranges) { t.decideAll(ranges, r) })
	}
}

// Guarding returns the id of a keyspace whose keys guards of new events may look at.
func (k Keys) Guarding(ctx context.Context, name string) (base.KeyspaceID, error) {
	if k.txns.store.Level() < command.GuardLevel {
		return 0, fault.New(fault.Unavailable, "not every node of the cluster is known to support events with guards").
			WithRemedy("try again in a moment; if it stays so, run this version on all nodes")
	}
	return k.Keyspace(ctx, name)
}

func (t *Transactions) decideAll(ranges Ranges, r base.RangeID) {
	for more := true; more; {
		d := &decider{
			Transactions: t, ranges: ranges, rangeID: r, dueMS: t.store.Timestamps().OracleTime(), batch: maxDecisions,
			postponed: make(map[eventID]bool), failing: make(map[string]bool),
		}
		progress := d.run()
		t.mu.Lock()
		if d.cause == nil {
			delete(t.stalled, r)
		}
		if more = t.deciding[r] || progress; more {
			t.deciding[r] = false
		} else {
			delete(t.deciding, r)
		}
		t.mu.Unlock()
	}
}

// decider makes one pass over the events of a range that were due when the pass began. Every guard
// is either decided or postponed to the next pass, so neither guards that fail nor events that keep
// falling due can starve the others.
type decider struct {
	*Transactions
	ranges  Ranges
	rangeID base.RangeID
	dueMS   int64 // later events belong to the next pass
	batch   int   // the most events in the next transaction

	successors map[base.KeyspaceID]base.KeyspaceID // of deleted keyspaces; see followRestores

	// These guards wait for the next pass.
	unreadable []base.Span      // all that look at these keys
	failing    map[string]bool  // all with one of these encodings
	postponed  map[eventID]bool // those of these events
	cause      error            // of the last failure
}

type eventID struct {
	partition base.PartitionID
	position  base.Position
}

// run makes the pass, and reports whether it decided any guard.
func (d *decider) run() (progress bool) {
	for pause := firstPause; ; {
		list, err := d.next()
		if err != nil {
			d.recordFailure(err)
		}
		if err != nil || len(list) == 0 {
			return progress
		}
		if err = d.decide(list); err == nil {
			d.batch, pause, progress = min(2*d.batch, maxDecisions), firstPause, true
			continue
		}
		d.recordFailure(err)
		if !d.postpone(list, fault.As(err)) || !d.ranges.Pause(context.Background(), pause) {
			return false
		}
		pause = min(2*pause, maxPause)
	}
}

// recordFailure records a failure for Undecided.
func (d *decider) recordFailure(err error) {
	d.cause = err
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stalled[d.rangeID] = err
}

// postpone keeps the guards that caused a failure out of this pass. If the error does not tell
// which they are, it bisects the batch. It returns false if no other guard can succeed either.
func (d *decider) postpone(list []guarded, cause *fault.Error) bool {
	down := cause.Kind == fault.Deadline || cause.Kind == fault.Unavailable
	if cause.Kind == fault.Stopped || down && (cause.Range == d.rangeID || cause.Range == base.SystemRange) {
		return false
	}
	for i := range list {
		for _, c := range list[i].Compares {
			if cause.Holder != nil && c.Span.ContainsKey(cause.Holder.Key) {
				d.unreadable = append(d.unreadable, base.PointSpan(cause.Holder.Key))
				return true
			}
			if span, ok := d.spanOf(cause.Range, c.Span); down && ok {
				d.unreadable = append(d.unreadable, span)
				return true
			}
		}
	}
	d.batch = max(1, len(list)/2)
	switch e := &list[0]; {
	case len(list) > 1:
	case cause.Kind == fault.Locked || cause.Kind == fault.ItemRefused: // another transaction changes the event
		d.postponed[eventID{e.Partition, e.Position}] = true
	default:
		d.failing[string(e.OnlyIf)] = true
	}
	return true
}

// spanOf returns the span of a range, if this node knows that the range holds a part of a span.
func (d *decider) spanOf(id base.RangeID, in base.Span) (base.Span, bool) {
	for key := in.Start; len(key) > 0 && in.ContainsKey(key); {
		rt, ok := d.router.Known(key)
		if !ok {
			break
		}
		if rt.Desc.Range == id {
			return rt.Desc.Span, true
		}
		key = rt.Desc.Span.End
	}
	return base.Span{}, false
}

// next returns events of this pass whose guards look first at the same range of keys.
func (d *decider) next() (list []guarded, err error) {
	var at base.RangeID
	err = d.store.OpenEvents(d.rangeID, func(e store.OpenEvent) bool {
		if e.Position.DueMS > d.dueMS || d.postponed[eventID{e.Partition, e.Position}] || d.failing[string(e.OnlyIf)] {
			return true
		}
		g, err := mvcc.DecodeGuard(e.OnlyIf)
		if err != nil {
			d.recordFailure(err)
			return true
		}
		g = d.redirect(g)
		unreadable := func(c mvcc.Compare) bool { return slices.ContainsFunc(d.unreadable, c.Span.Overlaps) }
		if slices.ContainsFunc(g.Compares, unreadable) {
			return true
		}
		in := base.RangeID(0)
		if rt, ok := d.router.Known(g.Compares[0].Span.Start); ok {
			in = rt.Desc.Range
		}
		if len(list) > 0 && in != at {
			return true
		}
		list, at = append(list, guarded{e, g}), in
		return len(list) < d.batch
	})
	return list, err
}

// maxCounted is how many undecided guards of a range Undecided counts.
const maxCounted = 1000

// Undecided describes the guards of one range that are overdue.
type Undecided struct {
	Range  base.RangeID
	Topic  base.TopicID
	Count  int           // at most maxCounted
	Waited time.Duration // by the oldest counted event, since it fell due
	Cause  error         // of the last failure; nil if the node is only behind
}

// Describe returns the sentence for the cluster's status. topic is the name of the topic.
func (u *Undecided) Describe(topic string) string {
	subject := fmt.Sprintf("the guards of %d events are", u.Count)
	switch u.Count {
	case 1:
		subject = "the guard of 1 event is"
	case maxCounted:
		subject = fmt.Sprintf("the guards of at least %d events are", u.Count)
	}
	text := fmt.Sprintf("%s overdue in topic %s (range %d), undecided for up to %v, and no group receives such events",
		subject, topic, u.Range, u.Waited.Round(time.Second))
	// The text of the error may name a key, which the reader of the status may not be allowed to
	// see.
	switch f := fault.As(u.Cause); {
	case f == nil:
		return text + ": the node decides guards more slowly than they fall due"
	case f == errAwaitsKeyspace:
		return text +
			": the topic was restored without the keyspace that these guards read; restore or create that keyspace"
	case f.Kind == fault.Locked:
		return text + ": an unfinished transaction has locked the events or their keys"
	case f.Range != 0 && (f.Kind == fault.Deadline || f.Kind == fault.Unavailable):
		return text + fmt.Sprintf(": range %d does not respond; almanac cluster ranges lists its nodes", f.Range)
	default:
		return text + fmt.Sprintf(": the last attempt failed with the reason %v", f.Kind)
	}
}

// Undecided returns the ranges led by this node in which events have waited for the decision on
// their guards for at least a given time.
func (t *Transactions) Undecided(atLeast time.Duration) (list []Undecided) {
	t.mu.Lock()
	causes := maps.Clone(t.stalled)
	for r := range t.deciding {
		causes[r] = t.stalled[r]
	}
	t.mu.Unlock()
	nowMS := t.store.Timestamps().OracleTime()
	for _, r := range slices.Sorted(maps.Keys(causes)) {
		u := Undecided{Range: r, Cause: causes[r]}
		// An error of the store is the cause that the decider has recorded.
		_ = t.store.OpenEvents(r, func(e store.OpenEvent) bool {
			if waited := time.Duration(nowMS-e.Position.DueMS) * time.Millisecond; waited >= atLeast {
				u.Topic, u.Count, u.Waited = e.Partition.Topic, u.Count+1, max(u.Waited, waited)
			}
			return u.Count < maxCounted
		})
		if u.Count > 0 {
			list = append(list, u)
		}
	}
	return list
}

// guarded is an event with its guard.
type guarded struct {
	store.OpenEvent
	*mvcc.Guard
}

// decide evaluates the guards of some events, and commits what follows for them.
func (d *decider) decide(list []guarded) error {
	ctx, cancel := context.WithTimeout(context.Background(), decideTimeout)
	defer cancel()
	ctx, cancel = d.router.Bound(ctx)
	defer cancel()
	gone, err := d.deletedKeyspaces(ctx, list)
	if err != nil {
		return err
	}
	var id base.RequestID // of the reservation. Decisions write no keys, so their commits need not use it
	if !d.router.NameRequest(&id) {
		return fault.New(fault.Unavailable, "the node has not received a timestamp yet").OnRange(base.SystemRange)
	}
	return d.contend(ctx, d.ranges, id, func() ([]base.Span, bool, error) {
		s := &snapshot{r: d.ranges, ctx: ctx}
		u, items, err := s.decisions(list, gone)
		if err != nil {
			return nil, s.compacted, err
		}
		_, err = d.ranges.Commit(ctx, base.RequestAttempt{}, u, items)
		return u.Reads, conflicts(err), err
	})
}

// decisions evaluates guards, and returns the decisions with the reads that they depend on.
func (s *snapshot) decisions(list []guarded, gone map[base.KeyspaceID]bool) (*mvcc.Update, []timeline.Item, error) {
	txn := &mvcc.Txn{Then: make([]mvcc.Op, len(list))} // one nested transaction for each guard
	for i := range list {
		txn.Then[i] = mvcc.Op{Kind: mvcc.OpTxn, Txn: &mvcc.Txn{Compares: list[i].Compares}}
	}
	e, err := mvcc.Evaluate(txn, func(ops []mvcc.Op) ([]mvcc.RangeResult, error) { return s.readExcept(gone, ops) })
	if err != nil {
		return nil, nil, err
	}
	u, err := e.Update(s.read)
	if err != nil {
		return nil, nil, err
	}
	u.Snapshot = s.at
	u.Reads = base.Union(slices.DeleteFunc(u.Reads, func(span base.Span) bool { return gone[keyspaceOf(span)] }))
	items := make([]timeline.Item, len(list))
	for i := range list {
		decision := &timeline.Decision{Position: list[i].Position, Skip: !e.Result.Ops[i].Txn.Succeeded}
		items[i] = timeline.Item{Partition: list[i].Partition, Decide: decision}
	}
	return u, items, nil
}

// deletedKeyspaces returns the keyspaces of guards that were deleted. They count as if they had no keys. Their
// ids are never used again, so this stays so.
func (d *decider) deletedKeyspaces(ctx context.Context, list []guarded) (map[base.KeyspaceID]bool, error) {
	gone := make(map[base.KeyspaceID]bool)
	for i := range list {
		if id := list[i].Keyspace; d.router.KeyspaceName(id) == "" {
			gone[id] = true
		}
	}
	if len(gone) == 0 {
		return gone, nil
	}
	all, err := d.ranges.Keyspaces(ctx)
	for i := range all {
		delete(gone, all[i].ID)
	}
	if err != nil || len(gone) == 0 {
		return gone, err
	}
	return gone, d.followRestores(ctx, list, gone)
}

func keyspaceOf(span base.Span) base.KeyspaceID {
	id, _, _ := keys.DecodeUser(span.Start) // what a guard looks at is in a keyspace
	return id
}

// readExcept reads as if some keyspaces had no keys.
func (s *snapshot) readExcept(gone map[base.KeyspaceID]bool, ops []mvcc.Op) ([]mvcc.RangeResult, error) {
	results := make([]mvcc.RangeResult, len(ops))
	var there []mvcc.Op
	var of []int
	for i := range ops {
		if !gone[keyspaceOf(ops[i].Span)] {
			there, of = append(there, ops[i]), append(of, i)
		}
	}
	if len(there) == 0 {
		return results, nil
	}
	found, err := s.read(there)
	for i := range found {
		results[of[i]] = found[i]
	}
	return results, err
}
