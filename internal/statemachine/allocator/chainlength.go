package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// position returns the move that will put a new replica at the requested position in the chain,
// once the replica has caught up. It returns nil if the replica should stay at the tail. `moves` is
// true if another replica of the range is already being moved.
func (o *ChainOrder) position(d *base.RangeDescriptor, moves bool) (*catalogue.Move, error) {
	last := len(writePath(new(replication.ConfigurationOf(d)))) + 1
	switch {
	case o.At == 0:
		return nil, nil
	case int(o.At) > last:
		return nil, fault.New(fault.Invalid, "cannot add a replica at position %d: the chain is too short",
			o.At).WithRemedy("use a position from 1 to %d", last)
	case moves:
		return nil, fault.New(fault.Unavailable, "another replica of range %d is moving",
			d.Range).WithRemedy("wait until that move finishes: see `almanac cluster operators`")
	}
	return &catalogue.Move{Range: d.Range, To: o.Nodes[0], Position: o.At}, nil
}

// extended returns the decision that adds a replica on the given node to the chain. If the chain
// already has its target number of replicas, the decision also raises the target by one.
func (c *Chain) extended(on *host) (next Decision, err error) {
	if len(c.Members) >= base.MaxChain {
		return next, fault.New(fault.Invalid, "the chain already has %d replicas, which is the maximum",
			len(c.Members)).WithRemedy("remove a replica first")
	}
	c.Wanted = max(c.Wanted, c.staying()+1)
	to := append(c.replicas(), base.ReplicaDescriptor{
		Node: on.id, Instance: on.instance, Replica: c.NextReplica, Role: base.RoleSyncing,
	})
	next = c.decide(to, fmt.Sprintf("a user requested a replica on node %d", on.id))
	return next, c.Allows(next.Record)
}

// positioned returns the chain's member list with the replica on node m.To moved to position
// m.Position. It returns nil if that replica is not serving yet, or is already in that position. If
// the position is beyond the tail, the replica becomes the tail.
func positioned(list []base.ReplicaDescriptor, m catalogue.Move) []base.ReplicaDescriptor {
	i := slices.IndexFunc(list, func(r base.ReplicaDescriptor) bool {
		return r.Node == m.To && r.Role == base.RoleServing
	})
	if m.Position == 0 || i < 0 {
		return nil
	}
	at := int(m.Position) - 1
	for at > 0 && (at >= len(list) || !list[at].Role.Writes()) {
		at--
	}
	if at == i {
		return nil
	}
	return slices.Insert(slices.Delete(slices.Clone(list), i, i+1), at, list[i])
}

// shortened returns a decision that removes the given node's replica from the chain, and lowers the
// target replica count by one. Removing the head takes two decisions: the first one only makes
// another replica the head.
func (c *Chain) shortened(d *base.RangeDescriptor, on base.NodeID) (next Decision, err error) {
	i := slices.IndexFunc(c.Members, func(m Member) bool { return m.Node == on })
	if _, there := d.ReplicaOn(on); !there {
		return next, notOn(d, on)
	} else if i < 0 {
		return next, fault.New(fault.Invalid,
			"cannot remove the replica of range %d on node %d: it is an orphan (a replica that was left out when the "+
				"chain was recovered)",
			d.Range, on).WithRemedy("destroy the orphan with `almanac cluster chain discard`")
	}
	m := &c.Members[i]
	if !slices.ContainsFunc(c.Members, func(o Member) bool { return o.canServe() && o.Node != on }) {
		return next, fault.New(fault.Invalid,
			"cannot remove the replica: no other reachable node is known to have all data of range %d", d.Range).
			WithRemedy("wait until another replica is serving: see `almanac cluster chains`")
	}
	cause := fmt.Sprintf("a user requested the removal of the replica on node %d", on)
	if m.Lost+m.Leaves == "" {
		m.Leaves = cause
		if to, _ := c.handedOver(); m == c.head() && to != nil {
			return c.decide(to, cause), nil
		}
		c.Wanted = min(c.Wanted, c.staying())
	}
	return c.decide(slices.Delete(c.replicas(), i, i+1), cause), nil
}

// moved returns the chain's member list after the move that a user has requested, and the reason
// for the change.
func (c *Chain) moved() ([]base.ReplicaDescriptor, string) {
	return positioned(c.replicas(), c.Move), requestReason(c.Move)
}
