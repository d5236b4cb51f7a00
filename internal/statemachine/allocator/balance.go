package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// area is a filter on nodes. It matches the nodes that lie within the locality area.at and also
// have the locality label area.in.
type area struct {
	at base.Locality
	in string
}

// lowest returns the node in area x that has the fewest replicas. It considers only nodes that can
// accept another replica, and returns nil if there is none.
func (p *Pass) lowest(x area) *host {
	best, known := p.lowestCache[x]
	if known {
		return best
	}
	for _, h := range p.spares {
		if !h.crowded && h.at.In(x.in) && slices.Contains(h.around, x.at) &&
			(best == nil || h.replicas < best.replicas) {
			best = h
		}
	}
	p.lowestCache[x] = best
	return best
}

// balanceMove picks the replica move that best evens out the nodes' replica counts, and returns its
// source and target nodes. It never picks a move that reduces the range's failure-domain diversity.
// Both results are nil if the counts are even enough.
func (p *Pass) balanceMove(d *base.RangeDescriptor, hosts []*host) (from, to *host) {
	in, maxGap := p.domains(d).In, p.slack
	any := p.lowest(area{in: in})
	for _, h := range hosts {
		if any == nil || h.replicas-any.replicas <= maxGap {
			continue
		}
		for _, at := range h.around {
			s := p.lowest(area{at, in})
			if s != nil && h.replicas-s.replicas > maxGap &&
				p.accepts(s, d) && p.fits(s, d.Range) && nearTo(s, hosts, h) <= nearTo(h, hosts, h) {
				from, to, maxGap = h, s, h.replicas-s.replicas
			}
		}
	}
	return from, to
}

// voterToReplace picks the voter that a new learner should replace. The learner is on the node
// passed as `to`. The result is the voter's node, or nil if no replacement would improve
// failure-domain diversity or balance.
func (p *Pass) voterToReplace(d *base.RangeDescriptor, to *host) (from *host) {
	hosts := p.voters(d)
	now := nearness(hosts)
	least := now
	for _, h := range hosts {
		n := now - nearTo(h, hosts, h) + nearTo(to, hosts, h)
		even := from == nil && h.replicas >= to.replicas && d.Range != base.SystemRange ||
			from != nil && h.replicas > from.replicas
		if n < least || n == least && even {
			from, least = h, n
		}
	}
	return from
}
