package allocator

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// pressure is the reason for which replicas leave a disk.
type pressure uint8

const (
	noPressure pressure = iota
	aboveMean           // see diskBounds
	nearlyFull          // see shedPercent
)

// pressureOn returns the pressure on a node's disk, and how many bytes should leave it. A pressure
// lasts until the use is well below the threshold at which it began.
func (p *Pass) pressureOn(n *Node) (pressure, int64) {
	excess := n.Capacity.excess(relievedPercent)
	if n.Capacity.excess(shedPercent) > 0 || (n.pressure == nearlyFull && excess > 0) {
		return nearlyFull, excess
	}
	excess = p.bounds.even.excess(n)
	if p.bounds.shed.excess(n) > 0 || (n.pressure != noPressure && excess > 0) {
		return aboveMean, excess
	}
	return noPressure, 0
}

// Shed returns new moves of replicas away from disks that are nearly full, or much fuller than the
// mean. The caller must store them in the catalogue.
func (p *Pass) Shed() (moves []catalogue.Move) {
	if p.limit > crowdedPercent || !p.Complete(p.now) {
		return nil
	}
	for _, m := range p.moves {
		if n := p.Nodes[m.From]; n != nil && n.pressure != noPressure {
			n.shedAt = p.now.Add(shedPause)
			n.refillAt = p.now.Add(refillDelay)
		}
	}
	for _, id := range p.alive(p.now) {
		n := p.Nodes[id]
		var excess int64
		n.pressure, excess = p.pressureOn(n)
		sheds := n.pressure == nearlyFull || (n.pressure == aboveMean && p.balances())
		if sheds && p.now >= n.shedAt && p.hosts[id] != nil {
			n.shedAt = p.now.Add(shedPause)
			moves = append(moves, p.shed(p.hosts[id], excess)...)
		}
	}
	return moves
}

// shed chooses the largest replicas of a node that fit elsewhere, until they make up its excess.
func (p *Pass) shed(from *host, excess int64) (moves []catalogue.Move) {
	n := p.Nodes[from.id]
	urgent := n.pressure == nearlyFull
	ranges := slices.DeleteFunc(slices.Collect(maps.Keys(n.holds)), func(id base.RangeID) bool {
		return !urgent && !p.worthMoving(n, id)
	})
	slices.SortFunc(ranges, func(a, b base.RangeID) int {
		return cmp.Or(cmp.Compare(p.size(b), p.size(a)), cmp.Compare(a, b))
	})
	for _, id := range ranges {
		d := p.Catalogue.Range(id)
		if excess <= 0 || len(moves) == maxShedMoves {
			break
		}
		if id == base.SystemRange {
			continue // The system range is small, and works on a full disk.
		}
		if _, moving := p.moves[id]; moving || d == nil || inJointConfiguration(d) {
			continue
		}
		if !urgent && p.voters(d) == nil {
			continue // A replica is down, and a move would strain the others.
		}
		to := p.relief(d, from, p.staysEven)
		if to == nil && urgent {
			to = p.relief(d, from, p.fits)
		}
		if to == nil {
			continue
		}
		if m := (catalogue.Move{Range: id, From: from.id, To: to.id}); p.MayMove(m) == nil {
			p.planMove(m)
			moves = append(moves, m)
			excess -= p.size(id)
		}
	}
	return moves
}

// planMove counts a new move that the caller will store in the catalogue.
func (p *Pass) planMove(m catalogue.Move) {
	p.moves[m.Range] = m
	to := p.hosts[m.To]
	to.plan(p.siblings(p.Catalogue.Range(m.Range)), share{replicas: 1})
	to.promised += p.size(m.Range)
}

// countWaitingMoves reserves room for the moves that have no learner yet.
func (p *Pass) countWaitingMoves() {
	for _, m := range p.moves {
		h, d := p.hosts[m.To], p.Catalogue.Range(m.Range)
		if h == nil || d == nil {
			continue
		}
		if _, counted := d.ReplicaOn(m.To); !counted {
			h.promised += p.size(m.Range)
		}
	}
}

// relief returns the best node that has room for a replica that leaves a disk, or nil. The range
// gives up its spread over failure domains only if that replica can store no more data.
func (p *Pass) relief(d *base.RangeDescriptor, from *host, hasRoom func(*host, base.RangeID) bool) (best *host) {
	var others []*host
	for _, r := range d.Replicas {
		if h := p.hosts[r.Node]; h != nil && h != from {
			others = append(others, h)
		}
	}
	least := nearTo(from, others, nil)
	if p.Nodes[from.id].Capacity.LowDisk() {
		least = math.MaxInt64
	}
	t := p.siblings(d)
	for _, h := range p.spares {
		if !p.accepts(h, d) || !hasRoom(h, d.Range) {
			continue
		}
		emptier := best == nil || h.emptierThan(best, t)
		if n := nearTo(h, others, nil); n < least || (n == least && emptier) {
			best = h
			least = n
		}
	}
	return best
}
