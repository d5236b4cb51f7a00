package store

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Removing a replica (S3) has a single commit point: one fsynced batch in the log store, which
// deletes the replica's log and writes its tombstone. A crash before that point leaves the replica
// intact. After a later crash, recovery finds the tombstone and deletes any remaining state.
//
// The removal always reads the span to delete from the replica's state record. No other record
// reliably describes which keys the replica owned. One batch deletes both the state record and the
// data.

// RemoveReplica permanently destroys this node's replica of a range. In the simulator, where the
// workers run on the calling goroutine, it returns before the removal is complete.
func (s *Store) RemoveReplica(r base.RangeID, id base.ReplicaID) error {
	if err := s.spans.claim(r); err != nil {
		return err
	}
	rep := s.spans.get(r)
	if rep == nil || rep.Visible().Replica != id {
		defer s.spans.release(r)
		return s.tombstoneAbsent(r, id)
	}
	// The removal must delete only the replica's current span. Keys that a split has moved out of
	// the span belong to another range. Three measures ensure that the span is current:
	//   - After a restart, the removal is rejected until the replica has replayed every split that
	//     it had applied before.
	//   - This function holds an exclusive claim on the range, which prevents the replica from
	//     applying a new split.
	//   - Flushing the engine makes the current span durable, in case crash recovery has to finish
	//     the deletion.
	if s.spans.replaying(rep) {
		s.spans.release(r)
		return fault.New(fault.Busy,
			"the replica of range %d is still replaying its log after a restart of this node", r).
			OnRange(r).WithRemedy("retry shortly")
	}
	if s.spans.awaitsMerge(rep) {
		s.spans.release(r)
		return fault.New(fault.Busy, "the left neighbour of range %d on this node has not applied their merge yet", r).
			OnRange(r).WithRemedy("retry shortly")
	}
	if err := s.opts.Engine.Flush(); err != nil {
		s.spans.release(r)
		return err
	}
	s.spans.remove(r)
	ended := make(chan error, 1)
	end := func(err error) {
		s.spans.release(r)
		ended <- err
	}
	// Let the worker's in-flight log writes finish before deleting the log, or they would recreate
	// the deleted entries. Also, only the worker is allowed to use the log until they finish.
	if !s.worker(r).Do(func(w *scheduler.Worker) {
		w.Remove(r)
		w.AfterSaves(func(err error) {
			if err != nil {
				end(err)
				return
			}
			s.opts.After(0, func() {
				end(s.destroy(rep.Visible(), rep.Visible().Descriptor))
				s.reclaim(spanOf(rep))
			})
		})
	}) {
		end(fault.New(fault.Stopped, "node %d is shutting down", s.opts.Node))
	}
	if !s.started.Load() {
		return nil
	}
	return <-ended
}

// tombstoneAbsent writes a tombstone for a replica that does not exist on this node, so that a
// delayed request cannot create it.
func (s *Store) tombstoneAbsent(r base.RangeID, id base.ReplicaID) error {
	t := logstore.Tombstone{Range: r, Replica: id}
	if gone, err := s.opts.Log.HasTombstone(t); gone && !s.damaged.has(r) || err != nil {
		return err
	}
	defer s.damaged.remove(r)
	b := s.opts.Log.NewBatch()
	b.SetTombstone(t)
	// A log can exist without a replica: the replica is damaged, or a split created the log and a
	// crash then lost the replica's state.
	if s.spans.get(r) == nil && s.opts.Log.Has(r) {
		b.DeleteRange(r)
	}
	return s.commitLog(b)
}

// destroy deletes the log and the state of a stopped replica, and the keys in the span of d. A
// failure stops the node (S6).
func (s *Store) destroy(v *replica.Visible, d *base.RangeDescriptor) error {
	b := s.opts.Log.NewBatch()
	b.SetTombstone(logstore.Tombstone{Range: d.Range, Replica: v.Replica})
	b.DeleteRange(d.Range)
	err := b.Commit(true)
	if err == nil {
		err = erase(s.opts.Engine, d)
	}
	if err == nil {
		s.opts.Observe.ReplicaRemoved(observe.Replica{
			Range: d.Range, Replica: v.Replica, Index: v.Applied.Index, Term: v.Term,
		})
	} else if fault.KindOf(err) != fault.Stopped {
		s.opts.Fatal(err)
	}
	return err
}

// erase deletes the state of a removed replica. The deletion is durable only after the next flush.
// If a crash undoes the deletion, recovery finds the tombstone and deletes the state again.
func erase(e engine.Engine, d *base.RangeDescriptor) error {
	b := e.NewBatch(true)
	defer b.Close()
	if err := statestore.DestroyRange(b, d.Range, d.Span); err != nil {
		return err
	}
	return b.Commit(false)
}

// Removed lists up to n replicas that have tombstones on this node. Each call continues where the
// previous call stopped, and wraps around at the end. This rotation ensures that every tombstone is
// eventually reported. It is needed because a tombstone stays for as long as its range exists.
func (s *Store) Removed(n int) ([]wire.ReplicaRemove, error) {
	list, err := s.opts.Log.Tombstones()
	if err != nil || len(list) == 0 {
		return nil, err
	}
	from := 0
	if last := s.lastReported.Load(); last != nil {
		from = max(0, slices.IndexFunc(list, func(t logstore.Tombstone) bool { return t.Compare(*last) > 0 }))
	}
	var removed []wire.ReplicaRemove
	for i := range min(n, len(list)) {
		t := list[(from+i)%len(list)]
		removed = append(removed, wire.ReplicaRemove{Range: t.Range, Replica: t.Replica})
		s.lastReported.Store(&t)
	}
	return removed, nil
}

// Forget deletes the tombstones of the listed replicas. Their ranges must have been gone from the
// catalogue at the timestamp asOf.
//
// A tombstone prevents a delayed request from recreating its replica. From now on, the store
// instead rejects every create request that is based on a catalogue older than asOf. Newer requests
// are safe, because a newer catalogue does not contain the deleted ranges.
func (s *Store) Forget(list []wire.ReplicaRemove, asOf base.Timestamp) error {
	var forget []logstore.Tombstone
	for _, r := range list {
		if s.spans.claim(r.Range) != nil {
			continue // a removal may be in progress; keep the tombstone until a later call
		}
		defer s.spans.release(r.Range)
		if s.Replica(r.Range) == nil && !s.opts.Log.Has(r.Range) {
			forget = append(forget, logstore.Tombstone{Range: r.Range, Replica: r.Replica})
		}
	}
	forgotten, err := s.opts.Log.Forgotten()
	if err != nil || len(forget) == 0 {
		return err
	}
	// Flush the engine first, so that the deletion of each replica's state is durable before its
	// tombstone is deleted. Otherwise a crash could bring the state back, and without the tombstone
	// nothing would delete it again.
	if err := s.opts.Engine.Flush(); err != nil {
		return err
	}
	b := s.opts.Log.NewBatch()
	b.ForgetTombstones(forget, max(asOf, forgotten))
	return s.commitLog(b)
}
