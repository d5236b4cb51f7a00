package allocator

import "github.com/almanacdb/almanac/internal/core/base"

// ownerNode identifies one node's share of an owner.
type ownerNode struct {
	owner *ownerTally
	node  base.NodeID
}

// planHandoff evens out an owner's leaders where no single transfer can, because the node with too
// few has no replica of the ranges of the node with too many. A third node takes one leadership and
// hands another on, so the counts change as with a single transfer.
//
// This matters most for a topic with one range per node. If one node leads two of them, the topic
// has half of its capacity.
func (p *Pass) planHandoff() {
	if !p.balances() || p.transfers > 0 {
		return
	}
	offers := p.surplusLeaders()
	if len(offers) == 0 {
		return
	}
	for _, second := range p.steady {
		t := second.siblings
		via := second.leader.node
		first, offered := offers[ownerNode{t, via}]
		if !offered {
			continue
		}
		from := p.hosts[first.leader.node]
		for _, r := range second.Replicas {
			improves := leaderGap(first, from, p.hosts[r.Node]).own > p.ownSlack(t, 1)
			if improves && r.Node != via && p.maySwap(second, r.Node) {
				until := p.now.Add(transferInterval)
				p.swaps[first.Range] = pendingSwap{via, until}
				p.swaps[second.Range] = pendingSwap{r.Node, until}
				return
			}
		}
	}
}

// surplusLeaders returns ranges whose leaders' nodes have more than their share of the owner, by
// the nodes that could lead them instead.
func (p *Pass) surplusLeaders() map[ownerNode]visitedRange {
	offers := make(map[ownerNode]visitedRange)
	for _, s := range p.steady {
		t := s.siblings
		if t == nil || int(t.shares[s.leader.node].leaders-1)*p.stayingNodes < t.ranges {
			continue
		}
		for _, r := range s.Replicas {
			if r.Node != s.leader.node && p.maySwap(s, r.Node) {
				offers[ownerNode{t, r.Node}] = s
			}
		}
	}
	return offers
}
