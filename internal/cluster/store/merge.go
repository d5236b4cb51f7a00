package store

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// confirmFreeze responds once this node is certain to be able to apply a merge (R3), even after a
// crash. It then durably has the left replica, and a right replica that is frozen for it.
func (h handlers) confirmFreeze(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.ConfirmFreeze
	if err := wire.Decode(c.Body, &m); err != nil {
		done(nil, err)
		return
	}
	h.awaitFreeze(c.Range, m, h.peers.Deadline(c), done)
}

func (h handlers) awaitFreeze(id base.RangeID, m wire.ConfirmFreeze, until clock.Mono, done rpc.Done) {
	s := h.store
	switch left, right := s.Replica(m.Left), s.Replica(id); {
	case left != nil && right != nil && left.Descriptor.SpanEpoch == m.SpanEpoch &&
		left.Descriptor.ConfigEpoch == m.ConfigEpoch && right.FrozenFor == m.SpanEpoch:
		s.flusher.flush(func() { done(nil, nil) })
	case s.Clock().Mono() >= until:
		done(nil, fault.New(fault.Busy, "its replicas of ranges %d and %d lag behind their leaders", m.Left, id))
	default:
		s.opts.After(fencePollInterval, func() { h.awaitFreeze(id, m, until, done) })
	}
}

// StopNeighbour implements replica.Env.
func (e env) StopNeighbour(left base.RangeID) bool {
	s := e.store
	right := s.spans.claimNeighbour(left)
	if right == nil {
		s.abandonMerge(left)
		return false
	}
	id := right.Range()
	s.spans.remove(id)
	return s.worker(id).Do(func(w *scheduler.Worker) {
		stopped := &replica.NeighbourStopped{Range: id, Timers: right.LeaseTimers()}
		stopped.Done = func(absorbed bool) {
			if absorbed {
				s.destroyAbsorbed(right.Visible())
			} else {
				s.restart(id, stopped.Timers)
			}
		}
		w.Remove(id)
		w.AfterSaves(func(err error) {
			if err == nil { // otherwise the node is stopping
				s.Respond(left, stopped)
			}
		})
	})
}

// destroyAbsorbed deletes the log of a replica that its neighbour has absorbed. It first flushes
// the merged state, because a crash would otherwise bring back a replica without a log.
func (s *Store) destroyAbsorbed(v *replica.Visible) {
	remnant := *v.Descriptor
	remnant.Span.End = remnant.Span.Start
	s.spans.releaseKeys(remnant.Range)
	s.flusher.flush(func() {
		defer s.spans.release(remnant.Range)
		_ = s.destroy(v, &remnant) // destroy stops the node if it fails
	})
}

// restart starts a claimed replica that was stopped for a merge that has not happened yet.
func (s *Store) restart(id base.RangeID, timers replica.Item) {
	st, err := statestore.StateIn(s.opts.Engine, id)
	if err != nil {
		s.opts.Fatal(err)
		return
	}
	s.begin(st, false, timers)
}

// claimNeighbour claims the replica that is frozen for a merge into the range `left`, with the keys
// of both. It returns nil if there is no such replica, or if another claim is in the way.
func (t *spanTable) claimNeighbour(left base.RangeID) *replica.Replica {
	t.mu.Lock()
	defer t.mu.Unlock()
	rep := t.ranges[left]
	if rep == nil || t.closed {
		return nil
	}
	d := rep.Visible().Descriptor
	i, found := t.search(d.Span.End)
	if !found || t.ordered[i].Visible().FrozenFor != d.SpanEpoch {
		return nil
	}
	right := t.ordered[i]
	both := base.Span{Start: d.Span.Start, End: spanOf(right).End}
	if _, taken := t.claims[right.Range()]; taken || t.claimant(both) != 0 {
		return nil
	}
	t.claims[right.Range()] = claim{spans: []base.Span{both}}
	return right
}

// releaseKeys reduces a claim to its range ID.
func (t *spanTable) releaseKeys(r base.RangeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.claims[r] = claim{}
}

// awaitsMerge reports whether a replica is frozen, and its left neighbour on this node may still
// have to absorb it. The neighbour may be missing from the table while it is claimed.
func (t *spanTable) awaitsMerge(rep *replica.Replica) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	v := rep.Visible()
	if v.FrozenFor == 0 {
		return false
	}
	start := v.Descriptor.Span.Start
	for _, c := range t.claims {
		for _, s := range c.spans {
			if bytes.Equal(s.End, start) {
				return true
			}
		}
	}
	i, _ := t.search(start)
	if i == 0 {
		return false
	}
	left := t.ordered[i-1].Visible().Descriptor
	return bytes.Equal(left.Span.End, start) && left.SpanEpoch <= v.FrozenFor
}
