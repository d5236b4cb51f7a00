package allocator

import (
	"cmp"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Balancing evens out the counts of each owner first, and the nodes' totals second (R6). The same
// rule applies to replicas and to leaders.
//
// A move across a gap of g changes the sum of the squared counts by 2(1-g). Every balancing move
// either lowers that sum for its owner, or keeps it and lowers the sum for the totals. Balancing
// therefore comes to rest. Moves in progress count as complete.
//
// The ranges of a topic can differ in width. Between those two sums ranks that of the partitions
// that each node leads, so a node that must lead an extra range gets narrow ones.

// gap is how many more replicas, or leaders, the source of a move has than its target.
type gap struct {
	own int // of the range's owner; 1 for a range without siblings, which only the source has
	// partitions is the gap between the partitions that they lead, less those of the range. It is 0
	// for the move of a replica.
	partitions int
	total      int
}

func replicaGap(t *ownerTally, from, to *host) gap {
	g := gap{own: 1, total: from.replicas - to.replicas}
	if t != nil {
		g.own = int(from.share(t).replicas - to.share(t).replicas)
	}
	return g
}

func leaderGap(d visitedRange, from, to *host) gap {
	g := gap{own: 1, total: from.leaders - to.leaders}
	if d.siblings == nil {
		return g
	}
	source := from.share(d.siblings)
	target := to.share(d.siblings)
	g.own = int(source.leaders - target.leaders)
	if g.own == 1 && target.leaders > 0 { // Otherwise the counts decide, or the partitions only trade places.
		_, width := partitionsOf(d.RangeDescriptor)
		g.partitions = int(source.partitions-target.partitions) - width
	}
	return g
}

func (g gap) widerThan(other gap) bool {
	return cmp.Or(g.own-other.own, g.partitions-other.partitions, g.total-other.total) > 0
}

// harmless reports whether a move leaves its owner at least as even as before.
func (g gap) harmless() bool { return g.own > 0 && g.partitions >= 0 }

// exceeds reports whether a move evens out its owner, or the totals without harm to its owner.
func (g gap) exceeds(tolerated gap) bool {
	evensOwner := g.own > tolerated.own || g.partitions > 0
	evensTotals := g.harmless() && g.total > tolerated.total
	return evensOwner || evensTotals
}

// slack returns how much the counts of two nodes can differ without causing a rebalance. The result
// is 5% of the average count per node, and at least 1.
func slack(total, nodes int) int { return max(1, total/max(nodes, 1)/20) }

// ownSlack returns the slack for an owner with `perRange` replicas, or leaders, in each range.
func (p *Pass) ownSlack(t *ownerTally, perRange int) int {
	if t == nil {
		return 1
	}
	return slack(t.ranges*perRange, p.stayingNodes)
}

// emptierThan reports whether h has fewer of an owner's replicas than another node, or as many and
// a lower total.
func (h *host) emptierThan(other *host, t *ownerTally) bool {
	return cmp.Or(int(h.share(t).replicas-other.share(t).replicas), h.replicas-other.replicas) < 0
}

// area is a filter on nodes. It matches the nodes that lie within the locality area.at and also
// have the locality label area.in.
type area struct {
	at base.Locality
	in string
}

// targets holds the nodes of an area that can accept another replica, and caches the searches among
// them.
type targets struct {
	hosts     []*host
	lowest    *host // the one with the lowest total; nil if there is none
	lowestFor map[*ownerTally]*host
}

func (p *Pass) targetsIn(x area) *targets {
	if known := p.targets[x]; known != nil {
		return known
	}
	found := &targets{lowestFor: make(map[*ownerTally]*host)}
	for _, h := range p.spares {
		if !h.heavy && h.at.In(x.in) && slices.Contains(h.around, x.at) {
			found.hosts = append(found.hosts, h)
		}
	}
	found.lowest = found.search(nil)
	p.targets[x] = found
	return found
}

// emptiest returns the target that has the fewest replicas of an owner, and then the lowest total.
func (x *targets) emptiest(t *ownerTally) *host {
	if x.lowest == nil || x.lowest.share(t).replicas == 0 {
		return x.lowest // This spares most small owners in a large cluster a search of their own.
	}
	best := x.lowestFor[t]
	if best == nil {
		best = x.search(t)
		x.lowestFor[t] = best
	}
	return best
}

// fewest returns a lower bound of the replicas that any target has of an owner.
func (x *targets) fewest(t *ownerTally) int32 {
	if t == nil || len(t.shares) < len(x.hosts) {
		return 0
	}
	return x.emptiest(t).share(t).replicas
}

func (x *targets) search(t *ownerTally) (best *host) {
	bestHasNone := false
	for _, h := range x.hosts {
		if bestHasNone && h.replicas >= best.replicas {
			continue
		}
		if best == nil || h.emptierThan(best, t) {
			best = h
			bestHasNone = h.share(t).replicas == 0
		}
	}
	return best
}

// received updates the cache after node h has got a replica. If it is busy, it accepts no more.
func (x *targets) received(h *host, busy bool) {
	if busy {
		x.hosts = slices.DeleteFunc(x.hosts, func(other *host) bool { return other == h })
	}
	if x.lowest == h {
		x.lowest = x.search(nil)
	}
	maps.DeleteFunc(x.lowestFor, func(_ *ownerTally, lowest *host) bool { return lowest == h })
}

// balanceMove picks the replica move that best evens out the nodes' replica counts, and returns its
// source and target nodes. It never picks a move that reduces the range's failure-domain diversity.
// Both results are nil if the counts are even enough.
func (p *Pass) balanceMove(d visitedRange, hosts []*host) (from, to *host) {
	in := d.domains.In
	t := d.siblings
	all := p.targetsIn(area{in: in})
	if all.lowest == nil {
		return nil, nil
	}
	tolerated := gap{own: p.ownSlack(t, len(hosts)), total: p.slack}
	fewest := all.fewest(t)
	var widest gap
	for _, h := range hosts {
		if int(h.share(t).replicas-fewest) <= tolerated.own && h.replicas-all.lowest.replicas <= tolerated.total {
			continue // In a balanced cluster, this is all that a pass computes.
		}
		for _, at := range h.around {
			nearby := p.targetsIn(area{at, in})
			if nearby.lowest == nil {
				continue
			}
			for _, s := range slices.Compact([]*host{nearby.emptiest(t), nearby.lowest}) {
				if replicaGap(t, h, s).exceeds(tolerated) && !p.staysEven(s, d.Range) {
					s = cmp.Or(p.emptiestWithRoom(nearby, d), s)
				}
				g := replicaGap(t, h, s)
				if g.exceeds(tolerated) && g.widerThan(widest) && p.mayReplace(d.RangeDescriptor, hosts, h, s) {
					from = h
					to = s
					widest = g
				}
			}
		}
	}
	return from, to
}

// emptiestWithRoom returns the emptiest target that can take a replica of a range, or nil. A small
// disk always has the fewest replicas, and would otherwise hide the moves between the larger ones.
func (p *Pass) emptiestWithRoom(x *targets, d visitedRange) (best *host) {
	if p.roomSearches == maxSearchesPerPass {
		return nil
	}
	p.roomSearches++
	for _, h := range x.hosts {
		emptier := best == nil || h.emptierThan(best, d.siblings)
		if emptier && p.accepts(h, d.RangeDescriptor) && p.staysEven(h, d.Range) {
			best = h
		}
	}
	return best
}

// mayReplace reports whether balancing may move a replica of a range whose voters are on `hosts`.
func (p *Pass) mayReplace(d *base.RangeDescriptor, hosts []*host, from, to *host) bool {
	return nearTo(to, hosts, from) <= nearTo(from, hosts, from) && p.accepts(to, d) && p.staysEven(to, d.Range)
}

// voterToReplace picks the voter that a new learner should replace. The learner is on the node
// passed as `to`. The result is the voter's node, or nil if no replacement would improve
// failure-domain diversity or balance.
func (p *Pass) voterToReplace(d *base.RangeDescriptor, to *host) (from *host) {
	hosts := p.voters(d)
	t := p.siblings(d)
	now := nearness(hosts)
	least := now
	for _, h := range hosts {
		n := now - nearTo(h, hosts, h) + nearTo(to, hosts, h)
		// The counts include the learner, so the fullest of these nodes should lose its replica.
		fuller := !h.emptierThan(to, t) && d.Range != base.SystemRange
		if from != nil {
			fuller = from.emptierThan(h, t)
		}
		if n < least || (n == least && fuller) {
			from = h
			least = n
		}
	}
	return from
}
