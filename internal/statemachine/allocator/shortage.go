package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Shortage describes the new replicas that no eligible node has the disk space for.
type Shortage struct {
	Ranges  []base.RangeID
	Leaving []base.NodeID // the nodes whose replicas stay or are missing because of it, in order
	// Missing holds the bytes that nodes must free so that all of those replicas fit.
	Missing map[base.NodeID]int64
}

// Shortage finds the ranges that cannot be repaired, drained or moved for lack of disk space. It
// plans each replica on the node that lacks least, so the caller must not use the pass afterwards.
func (p *Pass) Shortage() Shortage {
	s := Shortage{Missing: make(map[base.NodeID]int64)}
	if !p.Complete(p.now) {
		return s
	}
	for d := range each(p.busy, p.chains) {
		staying, leaving := p.staying(d.RangeDescriptor)
		if staying >= p.wanted(d.RangeDescriptor) {
			continue
		}
		h := p.roomiest(d.RangeDescriptor)
		if h == nil {
			continue // Space would not help.
		}
		missing := p.missingRoom(h, d.Range)
		h.incoming += p.size(d.Range) - logBytes // Only a few replicas catch up on their logs at once.
		if missing > 0 {
			s.Ranges = append(s.Ranges, d.Range)
			s.Leaving = append(s.Leaving, leaving...)
			s.Missing[h.id] = missing
		}
	}
	slices.Sort(s.Ranges)
	slices.Sort(s.Leaving)
	s.Leaving = slices.Compact(s.Leaving)
	return s
}

// staying counts the members that a range keeps, including the new ones. It also returns the nodes
// of the others.
func (p *Pass) staying(d *base.RangeDescriptor) (count int, leaving []base.NodeID) {
	for _, r := range d.Replicas {
		switch {
		case r.Role == base.RoleOrphan:
		case p.leaveReason(d, r) != "" || p.moves[d.Range].From == r.Node:
			leaving = append(leaving, r.Node)
		default:
			count++
		}
	}
	return count, leaving
}

// roomiest returns the node that has most room among those that could take a new replica of a
// range, or nil.
func (p *Pass) roomiest(d *base.RangeDescriptor) (best *host) {
	move := p.moves[d.Range]
	for _, n := range p.Catalogue.Nodes.All() {
		h := p.hosts[n.Node]
		targeted := move.From == 0 || move.To == h.id
		if !targeted || !h.keepsReplicas() || !p.accepts(h, d) {
			continue
		}
		if best == nil || p.missingRoom(h, d.Range) < p.missingRoom(best, d.Range) {
			best = h
		}
	}
	return best
}
