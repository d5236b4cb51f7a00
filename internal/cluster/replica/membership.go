package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ChangeMembers asks a range's orderer to change its members. The answer is nil once the change is
// applied; until then the change may be void, because another one came before it.
type ChangeMembers struct {
	Change replication.Change
	Until  clock.Mono  // ends the wait; 0 means never
	Done   func(error) // called once, on the worker; it must not block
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
		return !member && m.Replica < d.NextReplica && !plant.On(plant.ReplicaReused)
	}) {
		c.Reject(fault.New(fault.Invalid, "range %d has had a replica with the id of a new one; the next id is %d",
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

// leaveJointConfig ends a joint configuration, whoever began it. If this replica leaves the group, it
// hands over first, and its successor ends it.
func (l *leaderState) leaveJointConfig(now clock.Mono) {
	d := &l.r.state.Descriptor
	c := replication.ConfigurationOf(d)
	if !c.Joint() || l.r.holds() {
		return
	}
	if own, _ := d.ReplicaOn(l.r.opts.Node); !own.Role.Stays() {
		Transfer{Prepared: true}.deliver(l.r, now)
		return
	}
	change := replication.Change{Epoch: c.Epoch, Members: c.Settled()}
	_, _ = l.r.machine.Propose(base.EntryConfiguration, change.Append(nil)) // refused while it is under way
}

// changeMembers applies a change of members, or refuses it because it is void.
func (a *applier) changeMembers(e *base.Entry) (command.Result, error) {
	next, ok, err := replication.Next(&a.r.state.Descriptor, e.Data)
	if err != nil {
		return command.Result{}, err
	}
	if !ok {
		return command.Result{
			Rejection: fault.New(fault.CompareFailed, "the members of range %d changed before", a.r.id).OnRange(a.r.id),
		}, nil
	}
	state := *a.r.state // others read the published descriptor, which must not change
	next.Install(&state.Descriptor)
	a.r.state = &state
	return command.Result{}, nil
}

// commitIndexDurable says whether the commit index that includes the entry at the head of the queue is
// durable. Placement destroys a former member once the others have applied the change, and after a
// restart they must not wait for its vote.
func (a *applier) commitIndexDurable() bool {
	if a.savesBegun == 0 {
		a.savesBegun = a.r.savesBegun
	}
	if a.r.savesEnded < a.savesBegun && !plant.On(plant.MembersEarly) {
		return false
	}
	a.savesBegun = 0
	return true
}
