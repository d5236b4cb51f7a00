package allocator

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Hot returns the ranges that should split because of their load (R10), among those that this pass
// has visited.
func (p *Pass) Hot() (list []Large) {
	for d := range each(p.busy, p.steady, p.chains) {
		if p.hot(d) && !d.Orphaned() {
			list = append(list, Large{d.RangeDescriptor, d.leader.node, d.leader.Bytes})
		}
	}
	return list
}

func (v *View) hot(d visitedRange) bool {
	if v.SplitLoad == 0 || d.leader.Load <= v.SplitLoad {
		return false
	}
	current := d.leader.SpanEpoch == d.SpanEpoch // Otherwise the load is that of another span.
	userKeys := d.Topic == 0 && d.Range != base.SystemRange
	return current && userKeys && v.SplitBytes(d.RangeDescriptor) != 0
}

// HotLoad returns the load of a range that should split because of it, and 0 for any other range.
func (v *View) HotLoad(d *base.RangeDescriptor, now clock.Mono) uint64 {
	if s := v.visit(d, now); v.hot(s) {
		return s.leader.Load
	}
	return 0
}

const (
	// overloadDelay is how long a node must be overloaded before it swaps a leadership.
	overloadDelay = 30 * time.Second
	// maxSwapCandidates is how many of a node's busiest ranges are considered for a swap.
	maxSwapCandidates = 32
)

// pendingSwap is half of a swap or handoff: a transfer that no node has been asked for yet.
type pendingSwap struct {
	to    base.NodeID
	until clock.Mono
}

// swapLeaders adds the transfers that exchange busy leaderships of overloaded nodes for quiet ones
// (R10). A swap keeps the nodes' totals and makes no owner less even, so balancing by count does
// not undo it.
func (p *Pass) swapLeaders(transfers map[base.NodeID][]Transfer) {
	p.planSwap()
	for _, id := range slices.Sorted(maps.Keys(p.swaps)) {
		s := p.swaps[id]
		d := p.Catalogue.Range(id)
		from := p.hosts[p.Leader(id, p.now)]
		to := p.hosts[s.to]
		_, asked := p.Moved[id]
		possible := d != nil && from != nil && to != nil
		finished := asked || from == to || p.now >= s.until
		if !possible || finished {
			delete(p.swaps, id)
		} else if r, ok := d.ReplicaOn(s.to); ok {
			p.countTransfer(id, from, to)
			transfers[from.id] = append(transfers[from.id], Transfer{Range: id, To: r.Replica})
		}
	}
}

// planSwap plans at most one swap, because the loads that it compares are outdated afterwards.
func (p *Pass) planSwap() {
	alive := p.alive(p.now)
	var total uint64
	for _, id := range alive {
		total += p.Nodes[id].load
	}
	for _, id := range alive {
		n := p.Nodes[id]
		aboveSplitLoad := p.SplitLoad != 0 && n.load > p.SplitLoad
		farAboveAverage := 2*n.load*uint64(len(alive)) > 3*total // by more than half
		switch {
		case p.NoRebalance || !aboveSplitLoad || !farAboveAverage:
			n.overloadedSince = 0
		case n.overloadedSince == 0:
			n.overloadedSince = p.now
		case p.now.Sub(n.overloadedSince) >= overloadDelay && p.now >= p.nextSwap:
			n.overloadedSince = p.now
			if busy, quiet, ok := p.bestSwap(id); ok {
				p.nextSwap = p.now.Add(transferInterval)
				p.swaps[busy.Range] = pendingSwap{quiet.leader.node, p.nextSwap}
				p.swaps[quiet.Range] = pendingSwap{id, p.nextSwap}
			}
		}
	}
}

// swapGroup identifies ranges that another node leads, and could hand to an overloaded one.
type swapGroup struct {
	leader base.NodeID
	// owner is the ranges' owner, and nil for the ranges of all owners that the transfer would not
	// harm.
	owner *ownerTally
}

// swapCandidates returns the busiest ranges that a node leads, and the quietest of each group.
func (p *Pass) swapCandidates(node base.NodeID) (busiest []visitedRange, quietest map[swapGroup]visitedRange) {
	quietest = make(map[swapGroup]visitedRange)
	for _, id := range slices.Sorted(maps.Keys(p.Nodes[node].holds)) {
		d := p.Catalogue.Range(id)
		if d == nil {
			continue
		}
		s := p.visit(d, p.now)
		if s.leader.node == node {
			busiest = append(busiest, s)
			continue
		}
		for _, t := range p.swapsWith(s, node) {
			group := swapGroup{s.leader.node, t}
			if q, known := quietest[group]; !known || s.leader.Load < q.leader.Load {
				quietest[group] = s
			}
		}
	}
	slices.SortStableFunc(busiest, func(a, b visitedRange) int { return cmp.Compare(b.leader.Load, a.leader.Load) })
	return busiest[:min(len(busiest), maxSwapCandidates)], quietest
}

// swapsWith returns the values of swapGroup.owner under which a range's leadership may move to a
// node. Siblings can trade places. Other ranges can if neither transfer harms its owner.
func (p *Pass) swapsWith(s visitedRange, to base.NodeID) []*ownerTally {
	if !p.maySwap(s, to) {
		return nil
	}
	t := s.siblings
	if t != nil && leaderGap(s, p.hosts[s.leader.node], p.hosts[to]).harmless() {
		return []*ownerTally{t, nil}
	}
	return []*ownerTally{t}
}

// bestSwap returns a range that the given node leads and one that another node leads. Their swap
// lowers the higher of the two nodes' loads the most, and by at least a tenth.
func (p *Pass) bestSwap(node base.NodeID) (busy, quiet visitedRange, ok bool) {
	busiest, quietest := p.swapCandidates(node)
	load := p.Nodes[node].load
	lowest := load*9/10 + 1
	for _, s := range busiest {
		for _, r := range s.Replicas {
			for _, t := range p.swapsWith(s, r.Node) {
				q, known := quietest[swapGroup{r.Node, t}]
				if !known || q.leader.Load >= s.leader.Load || p.skewsPartitions(s, q) {
					continue
				}
				shift := s.leader.Load - q.leader.Load
				if higher := max(load-shift, p.Nodes[r.Node].load+shift); higher < lowest {
					busy = s
					quiet = q
					lowest = higher
				}
			}
		}
	}
	return busy, quiet, busy.RangeDescriptor != nil
}

// skewsPartitions reports whether a swap of two siblings would widen the gap between the partitions
// that their nodes lead.
func (p *Pass) skewsPartitions(a, b visitedRange) bool {
	t := a.siblings
	if t == nil || t != b.siblings {
		return false
	}
	_, widthA := partitionsOf(a.RangeDescriptor)
	_, widthB := partitionsOf(b.RangeDescriptor)
	before := int(p.hosts[a.leader.node].share(t).partitions - p.hosts[b.leader.node].share(t).partitions)
	after := before - 2*(widthA-widthB)
	return after*after > before*before
}

// maySwap reports whether a swap may move the leadership of a range to the given node.
func (p *Pass) maySwap(d visitedRange, to base.NodeID) bool {
	from := p.hosts[d.leader.node]
	h := p.hosts[to]
	if from == nil || h == nil {
		return false
	}
	if _, moved := p.Moved[d.Range]; moved || d.Range == base.SystemRange {
		return false
	}
	r, _ := d.ReplicaOn(to)
	eligible := h.mayLead && !h.distrusted && r.Role == base.RoleVoter
	if !eligible || p.unsteady(d.RangeDescriptor) || !p.caughtUp(d.leader.Replica, r) {
		return false
	}
	prefers := d.domains.LeadersIn
	return h.at.In(prefers) || !from.at.In(prefers)
}
