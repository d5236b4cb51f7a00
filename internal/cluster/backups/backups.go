// Package backups is a node's part in backups of the cluster. It holds the ranges that the node
// orders until all of them are still, takes one snapshot of the engine for all of them (S7), and
// gives others the records in it. It refuses to know what a backup is for, and where it goes.
package backups

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Options configure Backups.
type Options struct {
	Node   base.NodeID
	Clock  clock.Clock
	Engine engine.Engine // of the state store
	Peers  *rpc.Peers
	// After runs work that may block, after a time and off the caller's goroutine.
	After func(time.Duration, func())
	// Spare returns how many processors were idle lately.
	Spare func() float64
}

// Store is a node's set of replicas, as far as backups need it.
type Store interface {
	// Replicas describes all replicas on this node.
	Replicas() []*replica.Visible
	// Submit hands an item to a range's replica, or refuses the item.
	Submit(r base.RangeID, item replica.Item)
}

// Backups has what the node keeps for backups under way. Safe for concurrent use.
type Backups struct {
	opts     Options
	store    Store
	throttle throttle

	mu       sync.Mutex
	attempts map[uint64]*backup // by number
	reading  sync.WaitGroup     // questions under way
	buffers  sync.Pool          // of *[]byte, for records on their way into an answer
}

// backup is a try of a backup.
type backup struct {
	ranges   []base.RangeID // that were held here
	snapshot engine.Snapshot
	used     clock.Mono // when somebody last asked for it
	readers  int
	dropped  bool // the last reader closes the snapshot
}

// snapshotIdleTimeout is how long a snapshot stays after the last question for it. It keeps old data on the
// disk.
const snapshotIdleTimeout = time.Minute

// New returns Backups, which answer other nodes from now on.
func New(o Options, of Store) *Backups {
	b := &Backups{opts: o, store: of, attempts: make(map[uint64]*backup)}
	o.Peers.Handle(wire.MethodBackupHold, b.hold)
	o.Peers.Handle(wire.MethodBackupTake, b.take)
	o.Peers.Handle(wire.MethodBackupRead, b.read)
	o.Peers.Handle(wire.MethodBackupEnd, b.end)
	return b
}

// hold holds all ranges that this node orders, and answers when all are still or the hold is over.
func (b *Backups) hold(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.BackupHold
	if err := m.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	held := b.ledRanges(m.Exclude)
	if m.LastMS == 0 {
		done(held.Append(nil), nil)
		return
	}
	attempt := &backup{used: b.opts.Clock.Mono()}
	for i := range held.Ranges {
		attempt.ranges = append(attempt.ranges, held.Ranges[i].Range)
	}
	b.mu.Lock()
	b.attempts[m.Backup] = attempt
	b.mu.Unlock()
	last := time.Duration(m.LastMS) * time.Millisecond
	until := b.opts.Clock.Mono().Add(last)
	fanOut(len(held.Ranges), func(i int, one func(error)) {
		r := &held.Ranges[i]
		b.store.Submit(r.Range, &replica.Hold{Backup: m.Backup, Last: last, Until: until,
			Done: func(span base.Span, err error) {
				if r.Span, r.Reason = span, ""; err != nil {
					r.Reason = fault.As(err).Text
				}
				one(nil)
			}})
	}, func(error) { done(held.Append(nil), nil) })
}

// ledRanges returns the ranges that this node orders, but for those in some spans.
func (b *Backups) ledRanges(exclude []base.Span) *wire.BackupHeld {
	all := new(wire.BackupHeld)
	for _, v := range b.store.Replicas() {
		if v.Serving && !wire.Within(exclude, v.Descriptor) {
			r := wire.HeldRange{Range: v.Descriptor.Range, Span: v.Descriptor.Span}
			if v.Loading { // no hold would be of use
				r.Reason = fmt.Sprintf("range %d is being restored from a backup", r.Range)
			}
			all.Ranges = append(all.Ranges, r)
		}
	}
	return all
}

// fanOut does a thing for each of n, and calls done once with an error if there was one.
func fanOut(n int, do func(i int, one func(error)), done func(error)) {
	var mu sync.Mutex
	var first error
	left := n + 1
	one := func(err error) {
		mu.Lock()
		if first == nil {
			first = err
		}
		left--
		over := left == 0
		mu.Unlock()
		if over {
			done(first)
		}
	}
	for i := range n {
		do(i, one)
	}
	one(nil)
}

// take takes a snapshot of the ranges that are held, and lets them go on. It counts only if all
// holds have lasted until then.
func (b *Backups) take(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.BackupTake
	if err := m.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	attempt, err := b.use(m.Backup)
	if err != nil {
		done(nil, err)
		return
	}
	b.mu.Lock()
	if attempt.snapshot == nil { // else the call came twice
		attempt.snapshot = b.opts.Engine.NewSnapshot()
	}
	b.mu.Unlock()
	b.release(m.Backup, attempt.ranges, m.At, b.opts.Peers.Deadline(c), func(lasted time.Duration, err error) {
		b.opts.After(0, func() { // off the worker's goroutine
			taken := wire.BackupTaken{Pause: lasted}
			for i := 0; i < len(attempt.ranges) && err == nil; i++ {
				var saved wire.SavedRange
				saved, err = describe(attempt.snapshot, attempt.ranges[i])
				taken.Ranges = append(taken.Ranges, saved)
			}
			b.leave(attempt)
			if err != nil {
				b.drop(m.Backup)
				done(nil, err)
				return
			}
			done(taken.Append(nil), nil)
		})
	})
}

func describe(from engine.Snapshot, r base.RangeID) (wire.SavedRange, error) {
	st, err := statestore.StateIn(from, r)
	if err != nil {
		return wire.SavedRange{}, err
	}
	d := &st.Descriptor
	return wire.SavedRange{
		Range:       r,
		Span:        d.Span,
		Keyspace:    d.Keyspace,
		Topic:       d.Topic,
		Applied:     st.Applied,
		GCThreshold: st.GCThreshold,
		Gaps:        st.Gaps.List(),
	}, nil
}

// release lets ranges go on that a backup has held. done learns for how long they were held, at
// most.
func (b *Backups) release(
	number uint64, ranges []base.RangeID, at base.Timestamp, until clock.Mono,
	done func(lasted time.Duration, err error),
) {
	all := make([]replica.Release, len(ranges))
	fanOut(len(ranges), func(i int, one func(error)) {
		q := &all[i]
		q.Backup, q.At, q.Until, q.Done = number, at, until, func(_ wire.ReadIndexReply, err error) { one(err) }
		b.store.Submit(ranges[i], q)
	}, func(err error) {
		var lasted time.Duration
		for i := range all {
			lasted = max(lasted, all[i].Lasted)
		}
		done(lasted, err)
	})
}

// read returns records of the snapshot.
func (b *Backups) read(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.BackupRead
	err := m.Decode(c.Body)
	var attempt *backup
	if err == nil {
		attempt, err = b.use(m.Backup)
	}
	if err == nil && attempt.snapshot == nil {
		b.leave(attempt)
		err = fault.New(fault.Invalid, "node %d has not taken its snapshot for this backup yet", b.opts.Node)
	}
	if err != nil {
		done(nil, err)
		return
	}
	var delay time.Duration
	if !m.NoThrottle {
		delay = b.throttle.delay(b.opts.Clock.Mono())
	}
	b.opts.After(delay, func() {
		defer b.leave(attempt)
		began := b.opts.Clock.Mono()
		body, same, err := b.records(attempt.snapshot, c.Range, &m)
		now := b.opts.Clock.Mono()
		work := now.Sub(began)
		if !same {
			work *= sentCost
		}
		b.throttle.charge(now, work, b.opts.Spare())
		done(body, err)
	})
}

// records returns the answer to a question for records of a range, and whether the caller has them
// already.
func (b *Backups) records(
	from engine.Snapshot, r base.RangeID, m *wire.BackupRead,
) (body []byte, same bool, err error) {
	st, err := statestore.StateIn(from, r)
	if err != nil {
		return nil, false, err
	}
	buf, _ := b.buffers.Get().(*[]byte)
	if buf == nil {
		buf = new([]byte)
	}
	defer b.buffers.Put(buf)
	var found wire.BackupRecords
	if found.Records, found.Next, err = statestore.ReadRecords(*buf, from, st, m.From, int(m.Bytes)); err != nil {
		return nil, false, err
	}
	*buf = found.Records
	if len(m.Known) > 0 {
		if sum := sha256.Sum256(found.Records); bytes.Equal(sum[:], m.Known) || plant.On(plant.ChunkReusedWrongly) {
			found.Records, found.Same = nil, true
		}
	}
	return found.Append(make([]byte, 0, len(found.Records)+len(found.Next)+2*binary.MaxVarintLen64)), found.Same, nil
}

// end drops what the node has for a backup, and lets its ranges go on if they are still held.
func (b *Backups) end(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.BackupEnd
	if err := m.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	b.drop(m.Backup)
	done(nil, nil)
}

// use returns a backup whose snapshot nobody closes before leave.
func (b *Backups) use(number uint64) (*backup, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	attempt := b.attempts[number]
	if attempt == nil {
		return nil, fault.New(fault.NotFound, "node %d has no snapshot for this backup any more: it has restarted, "+
			"its disk has run low, or nobody asked for a minute",
			b.opts.Node).WithRemedy("make a new backup")
	}
	attempt.readers++
	attempt.used = b.opts.Clock.Mono()
	b.reading.Add(1)
	return attempt, nil
}

func (b *Backups) leave(attempt *backup) {
	b.mu.Lock()
	defer b.mu.Unlock()
	attempt.readers--
	attempt.close()
	b.reading.Done()
}

// close closes the snapshot of a backup that nobody needs any more. mu is held.
func (attempt *backup) close() {
	if attempt.dropped && attempt.readers == 0 && attempt.snapshot != nil {
		_ = attempt.snapshot.Close()
		attempt.snapshot = nil
	}
}

func (b *Backups) drop(number uint64) {
	b.mu.Lock()
	attempt := b.attempts[number]
	delete(b.attempts, number)
	held := attempt != nil && attempt.snapshot == nil
	if attempt != nil {
		attempt.dropped = true
		attempt.close()
	}
	b.mu.Unlock()
	if held {
		b.release(number, attempt.ranges, 0, 0, func(time.Duration, error) {})
	}
}

// Tidy drops the snapshots that nobody has asked for lately.
func (b *Backups) Tidy() {
	before := b.opts.Clock.Coarse().Add(-snapshotIdleTimeout)
	b.dropIf(func(attempt *backup) bool { return attempt.used <= before && attempt.readers == 0 })
}

// DropAll drops all snapshots, so that the engine can free what was deleted since they were taken.
// Their backups look for another moment.
func (b *Backups) DropAll() { b.dropIf(func(*backup) bool { return true }) }

// Close closes all snapshots once nobody reads them. Then the engine can be closed.
func (b *Backups) Close() {
	b.DropAll()
	b.reading.Wait()
	b.DropAll()
}

func (b *Backups) dropIf(shouldDrop func(*backup) bool) {
	b.mu.Lock()
	var old []uint64
	for number, attempt := range b.attempts {
		if shouldDrop(attempt) {
			old = append(old, number)
		}
	}
	b.mu.Unlock()
	slices.Sort(old)
	for _, number := range old {
		b.drop(number)
	}
}
