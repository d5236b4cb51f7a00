package store

import (
	"bytes"
	"errors"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A removal (S3) has one moment from which it is final: one synced batch of the log store deletes
// the replica's log and writes its tombstone. Before, a crash leaves the whole replica. After, it
// leaves a tombstone and perhaps the replica's state, which the next start deletes. The span to
// delete is that of the state record, which goes with the data in one batch. No other record
// describes what a removed replica owned.

// RemoveReplica destroys this node's replica of a range for good. Under a simulator, whose workers
// run on this very goroutine, it returns before the workers have done their part.
func (s *Store) RemoveReplica(r base.RangeID, id base.ReplicaID) error {
	if err := s.spans.claim(r); err != nil {
		return err
	}
	rep := s.spans.get(r)
	if rep == nil || rep.Visible().Replica != id {
		defer s.spans.release(r)
		return s.tombstoneAbsent(r, id)
	}
	// What is deleted must not be the span from before the last split: another range owns a part of
	// it now. So the replica first applies all splits that it had applied before a crash, and the
	// claim keeps it from applying another one. The next start may have to delete what the durable
	// state owns.
	if s.spans.replaying(rep) {
		s.spans.release(r)
		return fault.New(fault.Busy,
			"the replica of range %d still applies what it had applied before this node restarted", r).
			OnRange(r).WithRemedy("ask again in a moment")
	}
	if !plant.On(plant.TombstoneEarly) {
		if err := s.opts.Engine.Flush(); err != nil {
			s.spans.release(r)
			return err
		}
	}
	s.spans.remove(r)
	ended := make(chan error, 1)
	end := func(err error) {
		s.spans.release(r)
		ended <- err
	}
	// A save after the removal would bring entries back, and the log's handle belongs to the worker
	// until then.
	if !s.worker(r).Do(func(w *scheduler.Worker) {
		w.Remove(r)
		w.AfterSaves(func(err error) {
			if err != nil {
				end(err)
				return
			}
			s.opts.After(0, func() { end(s.destroy(rep.Visible())) })
		})
	}) {
		end(fault.New(fault.Stopped, "node %d is shutting down", s.opts.Node))
	}
	if !s.started.Load() {
		return nil
	}
	return <-ended
}

// tombstoneAbsent writes the tombstone of a replica that is not here, so that a late order does not
// make it.
func (s *Store) tombstoneAbsent(r base.RangeID, id base.ReplicaID) error {
	t := logstore.Tombstone{Range: r, Replica: id}
	if gone, err := s.opts.Log.HasTombstone(t); gone || err != nil {
		return err
	}
	b := s.opts.Log.NewBatch()
	b.SetTombstone(t)
	if s.spans.get(r) == nil && s.opts.Log.Has(r) { // that of a split whose state a crash took
		b.DeleteRange(r)
	}
	return b.Commit(true)
}

// destroy deletes what a stopped replica has. If that fails, the node cannot go on (S6).
func (s *Store) destroy(v *replica.Visible) error {
	d := *v.Descriptor
	b := s.opts.Log.NewBatch()
	b.SetTombstone(logstore.Tombstone{Range: d.Range, Replica: v.Replica})
	if plant.On(plant.LogOutlivesState) {
		if err := errors.Join(b.Commit(true), erase(s.opts.Engine, &d), s.opts.Engine.Flush()); err != nil {
			return err
		}
		b = s.opts.Log.NewBatch()
	}
	b.DeleteRange(d.Range)
	err := b.Commit(true)
	if plant.On(plant.RemovalTooWide) {
		for _, right := range s.Replicas() {
			if bytes.Equal(right.Descriptor.Span.Start, d.Span.End) && right.Descriptor.SpanEpoch == d.SpanEpoch {
				d.Span.End = right.Descriptor.Span.End
				break
			}
		}
	}
	if err == nil {
		err = erase(s.opts.Engine, &d)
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

// erase deletes the state of a removed replica. Until a flush covers that, a crash brings the state
// back, and the tombstone has the next start delete it.
func erase(e engine.Engine, d *base.RangeDescriptor) error {
	b := e.NewBatch(true)
	defer b.Close()
	if err := statestore.DestroyRange(b, d.Range, d.Span); err != nil {
		return err
	}
	return b.Commit(false)
}

// Removed returns some of the replicas whose removal this node remembers, n at most. Each call goes
// on after the last one: a removal is remembered for as long as its range lives, and must not keep
// others from being named.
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

// Forget forgets that replicas were removed, whose ranges the catalogue as of then held no
// more. A tombstone keeps a late order from making its replica again; from now on every
// order of an earlier catalogue is refused instead, and later ones do not name these ranges.
func (s *Store) Forget(list []wire.ReplicaRemove, asOf base.Timestamp) error {
	var forget []logstore.Tombstone
	for _, r := range list {
		if s.spans.claim(r.Range) != nil {
			continue // perhaps it is just being destroyed: later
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
	// Without its tombstone, nobody would delete a state that a crash brings back.
	if err := s.opts.Engine.Flush(); err != nil {
		return err
	}
	b := s.opts.Log.NewBatch()
	b.ForgetTombstones(forget, max(asOf, forgotten))
	return b.Commit(true)
}
