package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// ChainOrder is a change of a chain that a user wants.
type ChainOrder struct {
	Range base.RangeID
	Do    ChainVerb
	Nodes []base.NodeID // to reorder: all of the write path, the new head first; else the one that the change is about
	// to extend: the position that the new replica gets once it has all data, 1 for the head; 0:
	// the last
	At    uint8
	Loses bool // acknowledged writes may be lost
	Dry   bool // only say what would happen
}

// ChainVerb says what becomes of a chain. On the wire; never renumber.
type ChainVerb uint8

const (
	ReorderChain ChainVerb = iota + 1 // its write path gets another order
	RecoverChain                      // it goes on with the data of one replica alone
	DiscardChain                      // an orphan of it is destroyed
	ExtendChain                       // another node gets a replica
	ShortenChain                      // a node has no replica any more
)

// Order returns the next step towards what a user wants of a chain, and what the chain loses by it,
// in words. The step has no reason if nothing is left to do.
func (p *Pass) Order(o *ChainOrder) (s ChainStep, loses string, err error) {
	d, err := chainRange(p.View, o.Range)
	if err != nil {
		return s, "", err
	}
	if p.reports.next(d) != 0 && o.Do != RecoverChain && o.Do != DiscardChain {
		return s, "", fault.New(fault.Unavailable, "range %d is changing its protocol",
			o.Range).OnRange(o.Range).WithRemedy("try again in a moment")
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
		if s.Then, err = o.position(d, moves); err == nil {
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
		policy := *d
		if policy.Target = 0; p.wanted(&policy) == s.Chain.Wanted {
			s.Target = 0
		}
	}
	if err != nil {
		return s, "", fault.As(err).OnRange(o.Range)
	}
	return s, loses, nil
}

// reordered gives the write path another order.
func (c *Chain) reordered(nodes []base.NodeID) (next Decision, err error) {
	to, err := c.inOrder(nodes)
	if err != nil || slices.Equal(to, c.replicas()) {
		return next, err
	}
	next = c.decide(to, "a user wants this order")
	return next, c.Allows(next.Record)
}

// inOrder returns the chain's replicas with its write path in another order.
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
			WithRemedy("name each node of the write path once, the new head first; now it is %v", path)
	}
	for i, n := range nodes {
		at := slices.IndexFunc(rest, func(r base.ReplicaDescriptor) bool { return r.Node == n })
		switch {
		case slices.Contains(nodes[:i], n):
			return nil, reject("node %d is named twice", n)
		case at < 0 || !rest[at].Role.Writes():
			return nil, reject("the chain's writes do not pass through node %d", n)
		case i == 0 && rest[at].Role != base.RoleServing:
			return nil, reject("node %d may lack data, so it cannot be the head yet", n)
		case i == 0 && !c.member(rest[at].Replica).reporting():
			return nil, reject("node %d does not answer, so it cannot be the head", n)
		}
		to = append(to, rest[at])
		rest = slices.Delete(rest, at, at+1)
	}
	for _, r := range rest {
		if r.Role.Writes() {
			return nil, reject("node %d is missing", r.Node)
		}
	}
	return append(to, rest...), nil
}
