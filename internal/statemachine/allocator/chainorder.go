package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// ChainOrder is a user's request to change a chain.
type ChainOrder struct {
	Range base.RangeID
	Do    ChainVerb
	// Nodes lists the nodes that the change applies to. For ReorderChain, it lists all members of
	// the write path, in their new order and head first. For every other ChainVerb, it has a single
	// node.
	Nodes []base.NodeID
	// At is the position that a replica added by ExtendChain takes once it has caught up. 1 means
	// the head, and 0 means the tail. Other verbs ignore At.
	At             uint8
	AcceptDataLoss bool // the user accepts that acknowledged writes may be lost
	DryRun         bool // only report what would happen, and change nothing
}

// ChainVerb is the kind of change that a ChainOrder requests. The values are sent on the wire;
// never renumber them.
type ChainVerb uint8

const (
	ReorderChain ChainVerb = iota + 1 // reorder the members of the write path
	RecoverChain                      // restart the chain from the data of a single replica
	DiscardChain                      // destroy a replica that RecoverChain has dropped from the chain
	ExtendChain                       // add a replica on a node
	ShortenChain                      // remove the chain's replica from a node
)

// Order plans the next step toward a chain change that a user has requested. If the step can lose
// data, the second result describes that loss to the user. If the change is already complete, the
// returned step has an empty Reason.
func (p *Pass) Order(o *ChainOrder) (s ChainStep, loses string, err error) {
	d, err := chainRange(p.View, o.Range)
	if err != nil {
		return s, "", err
	}
	if p.reports.next(d) != 0 && o.Do != RecoverChain && o.Do != DiscardChain {
		return s, "", fault.New(fault.Unavailable, "range %d is changing its replication protocol",
			o.Range).OnRange(o.Range).WithRemedy("retry in a moment")
	}
	s = ChainStep{Range: o.Range, Chain: p.chain(p.visit(d, p.now)), Target: d.Target}
	switch o.Do {
	case ReorderChain:
		s.Decision, err = s.Chain.reordered(o.Nodes)
	case RecoverChain:
		var all []Member
		for _, r := range d.Replicas {
			all = append(all, p.orphan(d, r))
		}
		s.Decision, loses, err = s.Chain.recovered(d, o.Nodes[0], all)
	case DiscardChain:
		s.Decision, loses, err = s.Chain.discarded(d, o.Nodes[0])
	case ExtendChain:
		_, moves := p.moves[d.Range]
		s.Then, err = o.position(d, moves)
		if err == nil {
			err = p.MayMove(catalogue.Move{Range: d.Range, From: d.Replicas[0].Node, To: o.Nodes[0]})
		}
		if err == nil {
			s.Decision, err = s.Chain.extended(p.hosts[o.Nodes[0]])
		}
	case ShortenChain:
		s.Decision, err = s.Chain.shortened(d, o.Nodes[0])
		if s.Record != nil {
			s.More = slices.ContainsFunc(s.Record.Members, func(r base.ReplicaDescriptor) bool {
				return r.Node == o.Nodes[0]
			})
		}
	}
	if s.Record != nil && s.Chain.Wanted != p.wanted(d) {
		s.Target = uint8(s.Chain.Wanted)
		// A count that equals the policy's is not stored, so the chain follows its policy again.
		policy := *d
		policy.Target = 0
		if p.wanted(&policy) == s.Chain.Wanted {
			s.Target = 0
		}
	}
	if err != nil {
		return s, "", fault.As(err).OnRange(o.Range)
	}
	return s, loses, nil
}

// reordered plans a configuration change that rearranges the chain. Afterwards, the members of the
// write path are in the same order as the list `nodes`.
func (c *Chain) reordered(nodes []base.NodeID) (next Decision, err error) {
	to, err := c.inOrder(nodes)
	if err != nil {
		return next, err
	}
	if slices.Equal(to, c.replicas()) {
		return next, nil
	}
	next = c.decide(to, "a user requested this chain order")
	return next, c.Allows(next.Record)
}

// inOrder returns the chain's members in a new order. The members of the write path come first,
// ordered like the list `nodes`. The other members follow.
func (c *Chain) inOrder(nodes []base.NodeID) (to []base.ReplicaDescriptor, err error) {
	var path []base.NodeID
	rest := c.replicas()
	for _, r := range rest {
		if r.Role.Writes() {
			path = append(path, r.Node)
		}
	}
	reject := func(format string, v ...any) error {
		return fault.New(fault.Invalid, format, v...).
			WithRemedy("list each node of the chain's write path exactly once, starting with the new head; the "+
				"current order is %v", path)
	}
	for i, n := range nodes {
		at := slices.IndexFunc(rest, func(r base.ReplicaDescriptor) bool { return r.Node == n })
		switch {
		case slices.Contains(nodes[:i], n):
			return nil, reject("node %d is listed twice", n)
		case at < 0 || !rest[at].Role.Writes():
			return nil, reject("node %d is not in the chain's write path", n)
		case i == 0 && rest[at].Role != base.RoleServing:
			return nil, reject("node %d may lack data, so it cannot be the head yet", n)
		case i == 0 && !c.member(rest[at].Replica).reporting():
			return nil, reject("node %d is unreachable, so it cannot be the head", n)
		}
		to = append(to, rest[at])
		rest = slices.Delete(rest, at, at+1)
	}
	for _, r := range rest {
		if r.Role.Writes() {
			return nil, reject("node %d is in the write path but missing from the list", r.Node)
		}
	}
	return append(to, rest...), nil
}
