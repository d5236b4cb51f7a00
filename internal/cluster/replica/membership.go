package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ChangeMembers asks a range's leader to change the range's membership. The callback Done receives
// nil once the change has been applied. The change fails if a competing change is applied first.
type ChangeMembers struct {
	Change replication.Change
	Until  clock.Mono  // deadline; 0 means none
	Done   func(error) // called once, on the replica's worker goroutine; it must not block
}

// Reject implements Item.
func (c *ChangeMembers) Reject(cause error) { c.Done(cause) }

// Deadline implements Item.
func (c *ChangeMembers) Deadline() clock.Mono { return c.Until }

func (c *ChangeMembers) deliver(r *Replica, now clock.Mono) {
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
	// The placement service counts the entries that a learner lacks, but does not know their size.
	for _, m := range c.Change.Members {
		was, _ := d.ReplicaOn(m.Node)
		if was.Role == base.RoleLearner && m.Role.IsNewVoter() && r.farBehind(m.Replica) {
			r.machine.Notice(now, replication.Wake{}) // a sleeping leader hears of no progress
			c.Reject(fault.New(fault.Busy, "replica %d of range %d has not caught up", m.Replica, r.id).OnRange(r.id))
			return
		}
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

// leaveJointConfig proposes that the range leave its joint configuration. It does so even if an
// earlier leader entered that configuration. If this replica is being removed, it transfers
// leadership instead, and the new leader makes the proposal.
func (l *leaderState) leaveJointConfig(now clock.Mono) {
	d := &l.r.state.Descriptor
	c := replication.ConfigurationOf(d)
	// A restore must not delay this, because an interrupted restore can last indefinitely.
	if !c.Joint() || l.r.pausedBriefly() {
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

// changeMembers applies a membership change. It rejects the change if the range's configuration is
// no longer the one on which the change was based.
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

// commitIndexDurable reports whether it is safe to apply the next queued membership change. It is
// safe once the commit index on disk includes the change.
//
// The placement service destroys a removed replica once the remaining replicas have applied its
// removal. Without this check, those replicas could crash and forget that the removal was
// committed. They would return to the old membership, and wait for a vote from the destroyed
// replica.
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
