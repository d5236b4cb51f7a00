package replica

import (
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// TimestampRequest asks the oracle for N consecutive timestamps. It waits while the oracle is
// about to begin: that takes a moment, and less than asking again.
type TimestampRequest struct {
	N     int
	Until clock.Mono                            // ends the wait; 0 means never
	Done  func(first base.Timestamp, err error) // on the worker; must not block

	since clock.Mono
}

// Reject implements Item.
func (q *TimestampRequest) Reject(cause error) { q.Done(0, cause) }

// Deadline implements Item.
func (q *TimestampRequest) Deadline() clock.Mono { return q.Until }

func (q *TimestampRequest) deliver(r *Replica, now clock.Mono) {
	if r.opts.Oracle == nil {
		q.Reject(fault.New(fault.Invalid, "range %d has no oracle", r.id))
		return
	}
	if l := r.leaderFor(q); l != nil {
		l.oracle.request(now, q)
	}
}

// ClockSample is a voter's wall clock, which counts as of its receipt, or that the call
// for it failed.
type ClockSample struct {
	notice
	Node   base.NodeID
	WallMS int64
	Failed bool       // the request that was made at Asked gets no answer
	Asked  clock.Mono // by the node's clock, once Env.Samples was called
}

func (s ClockSample) deliver(r *Replica, now clock.Mono) {
	if r.leader == nil || r.leader.oracle == nil {
		return
	}
	role := r.leader.oracle
	if s.Failed {
		role.oracle.Failed(s.Node, s.Asked, now)
	} else {
		role.oracle.Sampled(s.Node, s.WallMS, now)
	}
	role.step(now)
}

// oracleRole runs the oracle at the orderer of the system range.
type oracleRole struct {
	leader          *leaderState
	oracle          *oracle.Oracle
	status          *oracle.Status      // as of the last tick
	waiting         []*TimestampRequest // until the oracle issues and this replica surely still orders
	bound           base.Timestamp      // the last one that the oracle was told of
	epoch           uint64              // of the configuration whose voters the oracle asks
	pendingTransfer *Transfer           // waits until the oracle's successor would hardly have to wait
}

func newOracleRole(l *leaderState, now clock.Mono) *oracleRole {
	r := l.r
	role := &oracleRole{leader: l, oracle: r.opts.Oracle, bound: r.state.Bound, epoch: r.state.Descriptor.ConfigEpoch}
	role.oracle.Lead(r.status.Term, r.opts.Node, voters(&r.state.Descriptor), now)
	role.oracle.Ready(r.state.Bound, now)
	role.step(now)
	role.publishStatus(now)
	return role
}

func (w *oracleRole) end(cause error) {
	w.oracle.StepDown()
	rejectAll(w.waiting, cause)
}

// tick hands over once that is prepared.
func (w *oracleRole) tick(now clock.Mono) {
	w.publishStatus(now)
	if t := w.pendingTransfer; t != nil {
		w.pendingTransfer = nil
		t.deliver(w.leader.r, now)
	}
}

// publishStatus makes the oracle's status visible to other goroutines.
func (w *oracleRole) publishStatus(now clock.Mono) {
	st := w.oracle.Status(now)
	w.status = &st
}

// voters returns the nodes whose replicas vote once all changes under way are done.
func voters(d *base.RangeDescriptor) (nodes []base.NodeID) {
	for _, rep := range d.Replicas {
		if rep.Role.Stays() {
			nodes = append(nodes, rep.Node)
		}
	}
	return nodes
}

// boundApplied tells the oracle how far ahead its bound is persisted.
func (w *oracleRole) boundApplied(now clock.Mono) {
	if bound := w.leader.r.state.Bound; bound > w.bound {
		w.bound = bound
		w.oracle.BoundApplied(bound, now)
	}
}

// step carries out the oracle's wishes.
func (w *oracleRole) step(now clock.Mono) {
	r := w.leader.r
	if d := &r.state.Descriptor; d.ConfigEpoch != w.epoch {
		w.epoch = d.ConfigEpoch
		w.oracle.SetVoters(voters(d))
	}
	fx := w.oracle.Tick(now)
	if fx.Sample {
		var nodes []base.NodeID
		for _, rep := range r.state.Descriptor.Replicas {
			nodes = append(nodes, rep.Node)
		}
		r.env.Samples(r.id, nodes)
	}
	if fx.Bound != 0 {
		w.leader.proposeInternal(command.Header{Kind: command.KindSetBound}, &command.SetBound{Bound: fx.Bound}, 0,
			func(command.Result, error) {})
	}
	if fx.Transfer != 0 {
		if rep, ok := r.state.Descriptor.ReplicaOn(fx.Transfer); ok {
			r.opts.Logger.Warn("this node's clock is off; handing the oracle over", "to", fx.Transfer)
			Transfer{To: rep.Replica}.deliver(r, now)
		}
	}
	for _, e := range fx.Events {
		r.opts.Observe.Oracle(observe.OracleEvent{Kind: e.Kind.String(), Node: e.Node, Voters: e.Voters, By: e.By})
	}
}

// request answers if this replica surely orders: under its lease, or after a quorum round
// that began after the request arrived (T1).
func (w *oracleRole) request(now clock.Mono, q *TimestampRequest) {
	q.since = now
	switch {
	case (w.leader.r.machine.Confirm(now, now, false) || plant.On(plant.OracleWithoutLease)) && w.issue(now, q):
	case len(w.waiting) >= w.leader.r.opts.MaxQueued:
		q.Reject(w.leader.r.busy())
	default:
		w.waiting = append(w.waiting, q)
	}
}

// issue answers a request; false if the oracle can't yet.
func (w *oracleRole) issue(now clock.Mono, q *TimestampRequest) bool {
	if w.oracle.Phase() != oracle.Issuing {
		return false
	}
	first, err := w.oracle.Issue(q.N, now)
	if fault.KindOf(err) == fault.Unavailable { // its bound is not persisted
		return false
	}
	q.Done(first, err)
	return true
}

// serveWaiting answers the requests that waited, in their order.
func (w *oracleRole) serveWaiting(now clock.Mono) {
	n := 0
	for n < len(w.waiting) && w.leader.r.machine.Confirm(now, w.waiting[n].since, false) && w.issue(now, w.waiting[n]) {
		n++
	}
	clear(w.waiting[:n])
	w.waiting = w.waiting[n:]
}

// expire refuses requests whose callers stopped waiting.
func (w *oracleRole) expire(now clock.Mono) {
	w.waiting = expire(w.waiting, now, func(*TimestampRequest) *fault.Error {
		if err := w.oracle.Unavailable(); err != nil {
			return fault.As(err)
		}
		return w.leader.r.noQuorum()
	})
}
