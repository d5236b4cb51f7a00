package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Allows returns nil if the proposed chain configuration `next` can safely replace the current one.
// Otherwise it returns an error that explains why not.
//
// Some replicas are safe to remove only because their leases have expired; Decision.Lapsed lists
// them. Before calling Allows, the caller must block new leases for those replicas with Leases.Bar.
// It must keep the block until it knows whether the new configuration was written.
func (c *Chain) Allows(next *replication.Configuration) error {
	if next.Epoch != c.Epoch+1 {
		return fault.New(fault.Invalid, "chain epoch %d cannot follow epoch %d: epochs must be consecutive",
			next.Epoch, c.Epoch)
	}
	if err := c.checkData(next); err != nil {
		return err
	}
	for i, r := range next.Members {
		if slices.ContainsFunc(next.Members[:i], func(o base.ReplicaDescriptor) bool {
			return o.Replica == r.Replica || o.Node == r.Node
		}) {
			return fault.New(fault.Invalid, "node %d is in the chain twice", r.Node)
		}
		if kept := func(m Member) bool { return m.ReplicaDescriptor == r }; slices.ContainsFunc(c.Orphans, kept) {
			continue
		}
		if err := c.checkRole(r); err != nil {
			return err
		}
	}
	if m := c.blockingReader(next); m != nil {
		return fault.New(fault.Unavailable,
			"cannot change the chain yet: the replica on node %d may still serve reads under its lease", m.Node).
			WithRemedy("retry in a few seconds, when its lease has expired")
	}
	return nil
}

// checkData verifies that the proposed chain configuration `next` loses no committed entry. It
// checks three rules:
//   - The proposed head must already be a serving replica.
//   - The chain must keep at least one serving replica whose node is still sending reports.
//   - A new head must start a new term.
func (c *Chain) checkData(next *replication.Configuration) error {
	path := writePath(next)
	if len(path) == 0 {
		return fault.New(fault.Invalid, "the change would leave the chain without a serving replica")
	}
	head := path[0]
	if was := c.member(head.Replica); was == nil || was.Role != base.RoleServing || head.Role != base.RoleServing {
		return fault.New(fault.Invalid, "the replica on node %d may lack data, so it cannot be the head", head.Node).
			WithRemedy("wait until the replica is serving")
	}
	if next.Term != next.Epoch && (next.Term != c.Term || head.Replica != c.head().Replica) {
		return fault.New(fault.Invalid,
			"invalid configuration for chain epoch %d: its head must start a new term, and cannot lead in term %d",
			next.Epoch, next.Term)
	}
	for _, r := range path {
		if was := c.member(r.Replica); r.Role == base.RoleServing && was != nil && was.canServe() {
			return nil
		}
	}
	return fault.New(fault.Unavailable, "the change would leave no reachable replica that is known to have all data")
}

// checkRole verifies that replica r may have the role that a proposed chain configuration gives it.
// A replica must advance one step at a time, from syncing to joining to serving. It must also have
// the data that its new role requires.
func (c *Chain) checkRole(r base.ReplicaDescriptor) error {
	was := c.member(r.Replica)
	switch {
	case was == nil && r.Role == base.RoleSyncing && r.Replica >= c.NextReplica:
		return nil
	case was == nil:
		return fault.New(fault.Invalid, "new replica %d must have an unused ID and must start in the syncing role",
			r.Replica)
	case was.Node != r.Node || was.Instance != r.Instance:
		return fault.New(fault.Invalid, "replica %d cannot move to another node", r.Replica)
	case r.Role == was.Role, r.Role == base.RoleOut:
		return nil
	case r.Role == base.RoleSyncing && was.Role == base.RoleOut, r.Role == base.RoleJoining &&
		was.Role == base.RoleSyncing:
		return nil
	case r.Role == base.RoleServing && was.Role == base.RoleJoining && was.effective(c.Epoch):
		return nil
	}
	return fault.New(fault.Invalid, "cannot promote the replica on node %d: it has not caught up yet", r.Node)
}

// blockingReader returns a replica that is not yet safe to remove, or nil if there is none. It
// checks the replicas that the proposed configuration `next` would take off the write path. Such a
// replica is unsafe to remove if it might still serve reads from its local store.
//
// An inactive replica can be unsafe too, if its configuration epoch is out of date. A delayed
// configuration could still arrive and activate it.
func (c *Chain) blockingReader(next *replication.Configuration) *Member {
	for _, m := range c.leaving(next) {
		if !m.fenced(c.Epoch) && !m.Lapsed {
			return m
		}
	}
	return nil
}

// leaving returns the members that would no longer be on the write path under the proposed
// configuration `next`.
func (c *Chain) leaving(next *replication.Configuration) (list []*Member) {
	for i := range c.Members {
		m := &c.Members[i]
		if to, _ := next.Member(m.ReplicaDescriptor.Replica); m.Role.Writes() && !to.Role.Writes() {
			list = append(list, m)
		}
	}
	return list
}

// writePath returns the replicas that a chain's writes pass through, in order.
func writePath(c *replication.Configuration) []base.ReplicaDescriptor {
	return slices.DeleteFunc(slices.Clone(c.Members), func(r base.ReplicaDescriptor) bool { return !r.Role.Writes() })
}
