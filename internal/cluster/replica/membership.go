package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ChangeMembers asks a range's leader to change the range's membership. Done receives nil once the
// change has been applied. The change fails if a competing change is applied first.
type ChangeMembers struct {
	Change replication.Change
	Until  clock.Mono  // deadline; 0 means none
	Done   func(error) // called once, on the replica's worker goroutine; it must not block
}

// Reject implements Item.
func (c *ChangeMembers) Reject(cause error) { c.Done(cause) }

// Deadline implements Item.
func (c *ChangeMembers) Deadline() clock.Mono { return c.Until }

func (c *ChangeMembers) deliver(r *Replica, _ clock.Mono) {
	if r.leaderFor(c) == nil {
		return
	}
	d := &r.state.Descriptor
	if slices.ContainsFunc(c.Change.Members, func(m base.ReplicaDescriptor) bool {
		_, member := d.ReplicaOn(m.Node)
		return !member && m.Replica < d.NextReplica
	}) {
		c.Reject(fault.New(fault.Invalid,
			"a new replica of range %d must not reuse a replica ID: the next unused ID is %d",
			r.id, d.NextReplica).OnRange(r.id))
		return
	}
	mark, err := r.machine.Propose(base.EntryConfiguration, c.Change.Append(nil))
	if err != nil {
		c.Reject(err)
		return
	}
	r.appended.add(mark, &Proposal{Until: c.Until, Done: func(res command.Result, err error) {
		c.Done(res.Outcome(err))
	}})
}

// leaveJointConfig proposes the transition out of a joint configuration, even if an earlier leader
// entered that configuration. If this replica is being removed, it transfers leadership instead,
// and its successor proposes the transition.
func (l *leaderState) leaveJointConfig(now clock.Mono) {
	d := &l.r.state.Descriptor
	c := replication.ConfigurationOf(d)
	if !c.Joint() || l.r.holds() {
		return
	}
	if own, _ := d.ReplicaOn(l.r.opts.Node); !own.Role.IsNewVoter() {
		Transfer{Prepared: true}.deliver(l.r, now)
		return
	}
	change := replication.Change{Epoch: c.Epoch, Members: c.Settled()}
	// The error is ignored: Propose fails while an earlier proposal of this change is still in
	// flight.
	_, _ = l.r.machine.Propose(base.EntryConfiguration, change.Append(nil))
}

// changeMembers applies a membership change, or rejects it if the configuration has changed since
// it was proposed.
func (a *applier) changeMembers(e *base.Entry) (command.Result, error) {
	next, ok, err := replication.Next(&a.r.state.Descriptor, e.Data)
	if err != nil {
		return command.Result{}, err
	}
	if !ok {
		return command.Result{
			Rejection: fault.New(fault.CompareFailed, "the membership of range %d was changed concurrently",
				a.r.id).OnRange(a.r.id),
		}, nil
	}
	state := *a.r.state // copy on write: other goroutines read the published descriptor
	next.Install(&state.Descriptor)
	a.r.state = &state
	return command.Result{}, nil
}

// commitIndexDurable reports whether the log store durably records that the next queued membership
// change is committed. The change must not be applied before then. Once the remaining replicas have
// applied the change, the placement service destroys the removed replica. If the remaining replicas
// then crashed and forgot that the change was committed, they would return to the old membership.
// They would then wait for a vote from the destroyed replica.
func (a *applier) commitIndexDurable() bool {
	if a.savesBegun == 0 {
		a.savesBegun = a.r.savesBegun
	}
	if a.r.savesEnded < a.savesBegun {
		return false
	}
	a.savesBegun = 0
	return true
}
