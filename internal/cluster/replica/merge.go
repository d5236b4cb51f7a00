package replica

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A replica absorbs its frozen right neighbour (R3) either by applying the merge, or by installing
// a snapshot from after the merge. The neighbour may run on another worker, so the node must first
// stop it. The replica then absorbs it in the same iteration in which it learns of the stop, or
// else lets the node restart it.

// merging is the state of a replica that is about to absorb its right neighbour.
type merging struct {
	requested bool              // the node is stopping the neighbour
	stopped   *NeighbourStopped // set for the rest of the iteration in which it arrives
	snapshot  *SnapshotArrived  // a snapshot that waits for the neighbour to stop
}

// NeighbourStopped is the response to Env.StopNeighbour.
type NeighbourStopped struct {
	Range base.RangeID
	// Timers holds the result of the neighbour's LeaseTimers.
	Timers Item
	// Done must be called once. Unless the neighbour was absorbed, the node restarts it.
	Done func(absorbed bool)
}

// Reject implements Item.
func (n *NeighbourStopped) Reject(error) { n.Done(false) }

// Deadline implements Item.
func (*NeighbourStopped) Deadline() clock.Mono { return 0 }

func (n *NeighbourStopped) deliver(r *Replica, now clock.Mono) {
	waiting := r.merging.snapshot
	if r.merging = (merging{stopped: n}); waiting != nil {
		waiting.deliver(r, now)
	}
}

// LeaseTimers returns an Item that passes the timers of the range's key leases to the replica that
// absorbs this one. Only the worker that owns the replica may call it.
func (r *Replica) LeaseTimers() Item { return r.leaseTimers.copyIf(func([]byte) bool { return true }) }

// neighbourStopped reports whether the frozen right neighbour has stopped. If it has not, the
// replica asks the node to stop it.
func (r *Replica) neighbourStopped() bool {
	m := &r.merging
	if m.stopped == nil && !m.requested {
		m.requested = r.env.StopNeighbour(r.id)
	}
	return m.stopped != nil
}

// releaseNeighbour lets the node restart a stopped neighbour that this replica has not absorbed.
func (r *Replica) releaseNeighbour() {
	if n := r.merging.stopped; n != nil {
		r.merging.stopped = nil
		n.Done(false)
	}
}

// awaitsNeighbour reports whether a snapshot cannot be installed yet, because it covers keys of a
// neighbour that is still running. It then keeps or discards the snapshot.
func (r *Replica) awaitsNeighbour(s *SnapshotArrived) bool {
	if !r.extendedBy(s.State) || r.neighbourStopped() {
		return false
	}
	if m := &r.merging; m.requested && m.snapshot == nil {
		m.snapshot = s
	} else {
		s.Files.Abort() // the sender will retry
	}
	return true
}

// extendedBy reports whether st is a later state of this range that covers more keys.
func (r *Replica) extendedBy(st *command.State) bool {
	own, d := &r.state.Descriptor, &st.Descriptor
	return d.SpanEpoch > own.SpanEpoch && bytes.Compare(d.Span.End, own.Span.End) > 0
}

// neighbourState returns the state of the stopped neighbour.
func (r *Replica) neighbourState() (*command.State, error) {
	return statestore.StateIn(r.opts.Engine, r.merging.stopped.Range)
}

// prepareMergeCommand reports whether an entry that freezes, merges or thaws the range can be
// applied now.
func (a *applier) prepareMergeCommand(e *base.Entry) bool {
	r := a.r
	if r.state.Absorbs(e.Data) != 0 && !r.neighbourStopped() {
		return false
	}
	state := *r.state // copy on write: other goroutines read the published descriptor
	r.state = &state
	return true
}

func isMergeCommand(k command.Kind) bool {
	return k == command.KindFreeze || k == command.KindMerge || k == command.KindAbortMerge
}

// reloadState rebuilds what the replica keeps in memory about its keys, after it has received keys
// whose commands it did not apply. It must run before the replica publishes its new span, because
// the closed timestamp must respect the locks on those keys (K6).
func (r *Replica) reloadState() {
	r.applier.requestLog = r.opts.RequestLog.Above(r.state.LastTimestamp)
	r.rebuildTxnTable()
	r.leaseTimers.load(r)
	r.dropRecentChanges()
}

// endMerge completes a merge, after the replica has published its new span.
func (r *Replica) endMerge(now clock.Mono) {
	n := r.merging.stopped
	r.merging.stopped = nil
	n.Timers.deliver(r, now)
	if l := r.leader; l != nil && len(n.Timers.(inheritedTimers)) > 0 {
		l.expiry.availableSince = now // the frozen range could not renew its leases
	}
	n.Done(true)
}
