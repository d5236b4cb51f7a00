package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Allows says why a record cannot follow that of the chain now; nil if it can. Whoever writes the
// record must bar the leases of those that Lapsed returns, from before this check until the outcome
// is known.
func (c *Chain) Allows(next *replication.Configuration) error {
	if next.Epoch != c.Epoch+1 {
		return fault.New(fault.Invalid, "record %d cannot follow record %d", next.Epoch, c.Epoch)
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
		return fault.New(fault.Unavailable, "the replica on node %d may still serve reads", m.Node).
			WithRemedy("try again in some seconds")
	}
	return nil
}

// checkData checks that the head has every committed entry, and that the chain keeps a replica that
// has them and is not lost. A head that did not lead in its term begins another one.
func (c *Chain) checkData(next *replication.Configuration) error {
	path := writePath(next)
	if len(path) == 0 {
		return fault.New(fault.Invalid, "the chain would have no replica left that serves")
	}
	head := path[0]
	if was := c.member(head.Replica); (was == nil || was.Role != base.RoleServing || head.Role != base.RoleServing) &&
		!plant.On(plant.JoinAsHead) {
		return fault.New(fault.Invalid, "the replica on node %d may lack data, so it cannot be the head", head.Node).
			WithRemedy("wait until it serves")
	}
	if next.Term != next.Epoch && (next.Term != c.Term || head.Replica != c.head().Replica) {
		return fault.New(fault.Invalid, "the head of record %d cannot order in term %d", next.Epoch, next.Term)
	}
	for _, r := range path {
		if was := c.member(r.Replica); r.Role == base.RoleServing && was != nil && was.Role == base.RoleServing &&
			was.reporting() {
			return nil
		}
	}
	return fault.New(fault.Unavailable, "no replica that surely has all data would stay and answers now")
}

// checkRole checks that a replica gets no role before it has the data for it.
func (c *Chain) checkRole(r base.ReplicaDescriptor) error {
	was := c.member(r.Replica)
	switch {
	case was == nil && r.Role == base.RoleSyncing && r.Replica >= c.Unused:
		return nil
	case was == nil:
		return fault.New(fault.Invalid, "replica %d is new, so it begins without data", r.Replica)
	case was.Node != r.Node || was.Instance != r.Instance:
		return fault.New(fault.Invalid, "replica %d cannot move to another node", r.Replica)
	case r.Role == was.Role, r.Role == base.RoleOut:
		return nil
	case r.Role == base.RoleSyncing && was.Role == base.RoleOut, r.Role == base.RoleJoining &&
		was.Role == base.RoleSyncing:
		return nil
	case r.Role == base.RoleServing &&
		(was.Role == base.RoleJoining && was.effective(c.Epoch) || plant.On(plant.JoinedServes)):
		return nil
	}
	return fault.New(fault.Invalid, "the replica on node %d has not got all data yet", r.Node)
}

// blockingReader returns a replica that would leave the write path although it may still answer reads
// without asking anybody; nil if there is none. One that is not active at an older epoch is no
// exception: a late record may make it active.
func (c *Chain) blockingReader(next *replication.Configuration) *Member {
	if plant.On(plant.LeaseNotWaited) {
		return nil
	}
	for _, m := range c.leaving(next) {
		if !m.fenced(c.Epoch) && !m.Lapsed {
			return m
		}
	}
	return nil
}

// leaving returns the members that would leave the write path.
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
