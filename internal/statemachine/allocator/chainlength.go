package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// position returns the move by which a new replica takes its position once it has all data; nil if
// it stays the last.
func (o *ChainOrder) position(d *base.RangeDescriptor, moves bool) (*catalogue.Move, error) {
	last := len(writePath(new(replication.ConfigurationOf(d)))) + 1
	switch {
	case o.At == 0:
		return nil, nil
	case int(o.At) > last:
		return nil, fault.New(fault.Invalid, "the chain has no position %d", o.At).WithRemedy("use 1 to %d", last)
	case moves:
		return nil, fault.New(fault.Unavailable, "another replica of range %d is moving",
			d.Range).WithRemedy("wait until it has its place: see almanac cluster operators")
	}
	return &catalogue.Move{Range: d.Range, To: o.Nodes[0], Position: o.At}, nil
}

// extended adds a replica on a node. If the chain has as many as it should, it should have one more
// from then on.
func (c *Chain) extended(on *host) (next Decision, err error) {
	if len(c.Members) >= base.MaxChain {
		return next, fault.New(fault.Invalid, "the chain has %d replicas, and more are not allowed",
			len(c.Members)).WithRemedy("remove one first")
	}
	c.Wanted = max(c.Wanted, c.staying()+1)
	to := append(c.replicas(), base.ReplicaDescriptor{
		Node: on.id, Instance: on.instance, Replica: c.Unused, Role: base.RoleSyncing,
	})
	next = c.decide(to, fmt.Sprintf("a user wants a replica on node %d", on.id))
	return next, c.Allows(next.Record)
}

// positioned returns the replicas of a chain with one at the position where a user wants it; nil if
// it does not serve yet, or stands there. A chain that has become shorter has it last.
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

// shortened takes out the replica on a node, and the chain should have one less from then on. A
// head hands over first.
func (c *Chain) shortened(d *base.RangeDescriptor, on base.NodeID) (next Decision, err error) {
	i := slices.IndexFunc(c.Members, func(m Member) bool { return m.Node == on })
	if _, there := d.ReplicaOn(on); !there {
		return next, notOn(d, on)
	} else if i < 0 {
		return next, fault.New(fault.Invalid, "the replica of range %d on node %d is an orphan",
			d.Range, on).WithRemedy("almanac cluster chain discard destroys it")
	}
	m := &c.Members[i]
	if !slices.ContainsFunc(c.Members, func(o Member) bool {
		return o.Role == base.RoleServing && o.reporting() && o.Node != on
	}) {
		return next, fault.New(fault.Invalid, "no other node surely has all data of range %d and answers", d.Range).
			WithRemedy("wait until another one serves: see almanac cluster chains")
	}
	cause := fmt.Sprintf("a user wants no replica on node %d", on)
	if m.Lost+m.Leaves == "" {
		m.Leaves = cause
		if to, _ := c.handedOver(); m == c.head() && to != nil {
			return c.decide(to, cause), nil
		}
		c.Wanted = min(c.Wanted, c.staying())
	}
	return c.decide(slices.Delete(c.replicas(), i, i+1), cause), nil
}

// moved gives a replica the position that a user wants.
func (c *Chain) moved() ([]base.ReplicaDescriptor, string) {
	return positioned(c.replicas(), c.Move), moveReason(c.Move)
}
