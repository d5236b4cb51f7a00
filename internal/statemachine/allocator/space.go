package allocator

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// These thresholds are percentages of a disk's usable space. The gaps between them keep a replica
// from moving back.
const (
	// crowdedPercent is the use above which a node gets no new replica while another has room.
	crowdedPercent = 80
	// A node above shedPercent gives replicas to other nodes, until it is down to relievedPercent.
	shedPercent     = 90
	relievedPercent = 85
)

const (
	// maxShedMoves limits how many replicas leave a full disk at once.
	maxShedMoves = 16
	// shedPause is how long a node gets to free the space of the replicas that have left it.
	shedPause = 3 * time.Second
	// refillDelay is how long a node that has shed replicas counts as crowded in any case.
	refillDelay = 10 * time.Minute
	// logBytes estimates the space that a replica's log takes besides its state.
	logBytes = 8 << 20
)

// excess returns by how many bytes the disk's use exceeds a percentage of its usable space, which
// excludes the reserve. The result is negative if there is room, and 0 for an unknown disk.
func (c Capacity) excess(percent uint64) int64 {
	return int64(c.DiskTotal-min(c.DiskTotal, c.DiskFree)) - int64((c.DiskTotal-c.Reserve())/100*percent)
}

// Crowded reports whether the disk is so full that the node should get no more replicas.
func (c Capacity) Crowded() bool { return c.excess(crowdedPercent) > 0 }

// UsedPercent returns how much of the disk's usable space is taken. At 100, the node is low on
// space.
func (c Capacity) UsedPercent() uint32 {
	usable := max(1, c.DiskTotal-c.Reserve())
	return uint32(min(100, (c.DiskTotal-min(c.DiskTotal, c.DiskFree))*100/usable))
}

// markCrowded marks the nodes that should get no new replica. If all disks are crowded, as they are
// when the nodes share one, their use is no reason to prefer any of them.
func (p *Pass) markCrowded(nodes []*catalogue.Node) {
	p.lowDisk, p.silent = nil, nil
	for _, n := range nodes {
		switch h := p.hosts[n.Node]; {
		case !h.alive:
			p.silent = append(p.silent, h.id)
		case p.Nodes[h.id].Capacity.LowDisk():
			p.lowDisk = append(p.lowDisk, h.id)
		case h.leaveReason == "" && !p.Nodes[h.id].Capacity.Crowded():
			p.room = true
		}
	}
	for id, h := range p.hosts {
		n := p.Nodes[id]
		h.crowded = p.room && h.alive && (n.Capacity.Crowded() || n.shedAt != 0 && p.now.Sub(n.shedAt) < refillDelay)
	}
}

// WithoutRoom returns the nodes that were low on disk space in the last pass. If there are any, it
// also returns the nodes that were silent, because a quorum can do without neither kind.
func (v *View) WithoutRoom() (lowDisk, silent []base.NodeID) {
	if len(v.lowDisk) == 0 {
		return nil, nil
	}
	return v.lowDisk, v.silent
}

// overfills reports whether a learner is the target of a rebalancing move, on a disk that has
// filled up since the move began.
func (p *Pass) overfills(d *base.RangeDescriptor, r base.ReplicaDescriptor) bool {
	return p.hosts[r.Node].crowded && p.Nodes[r.Node].Capacity.excess(relievedPercent) > 0 &&
		d.Voters() >= p.wanted(d) && p.Catalogue.Moves.Get(catalogue.MoveKey(d.Range)) == nil &&
		p.Catalogue.MergeOf(d.Range) == nil &&
		!slices.ContainsFunc(d.Replicas, func(o base.ReplicaDescriptor) bool { return p.leaveReason(d, o) != "" })
}

// fits reports whether node h can take a replica of a range without becoming crowded.
func (p *Pass) fits(h *host, id base.RangeID) bool {
	c := p.Nodes[h.id].Capacity
	return !p.room || c.DiskTotal == 0 || !h.crowded && c.excess(crowdedPercent)+h.incoming+p.size(id) <= 0
}

// size estimates the disk space of a replica of a range.
func (v *View) size(id base.RangeID) (bytes int64) {
	for _, r := range v.reports.of(id) {
		bytes = max(bytes, int64(r.Bytes))
	}
	return bytes + logBytes
}

// Shed returns new moves of replicas away from disks that are nearly full. The caller must store
// them in the catalogue.
func (p *Pass) Shed() (moves []catalogue.Move) {
	if !p.room || !p.Complete(p.now) {
		return nil
	}
	for _, m := range p.moves {
		if n := p.Nodes[m.From]; n != nil && n.shedding {
			n.shedAt = p.now.Add(shedPause)
		}
		if h, d := p.hosts[m.To], p.Catalogue.Range(m.Range); h != nil && d != nil {
			if _, counted := d.ReplicaOn(m.To); !counted { // the pass counts every learner
				h.incoming += p.size(m.Range)
			}
		}
	}
	for _, id := range p.alive(p.now) {
		n := p.Nodes[id]
		n.shedding = n.Capacity.excess(shedPercent) > 0 || n.shedding && n.Capacity.excess(relievedPercent) > 0
		if n.shedding && p.now >= n.shedAt && p.hosts[id] != nil {
			n.shedAt = p.now.Add(shedPause)
			moves = append(moves, p.shed(p.hosts[id])...)
		}
	}
	return moves
}

// shed chooses the largest replicas of a node that fit elsewhere, until they make up its excess.
func (p *Pass) shed(from *host) (moves []catalogue.Move) {
	n := p.Nodes[from.id]
	excess := n.Capacity.excess(relievedPercent)
	for _, id := range slices.SortedFunc(maps.Keys(n.holds), func(a, b base.RangeID) int {
		return cmp.Or(cmp.Compare(p.size(b), p.size(a)), cmp.Compare(a, b))
	}) {
		d := p.Catalogue.Range(id)
		if excess <= 0 || len(moves) == maxShedMoves {
			break
		}
		// The system range is small, and works on a full disk.
		if _, moving := p.moves[id]; moving || d == nil || id == base.SystemRange ||
			slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return r.Role.Joint() }) {
			continue
		}
		p.moves[id] = catalogue.Move{Range: id, From: from.id}
		m, to := p.moves[id], p.spare(d)
		if delete(p.moves, id); to == nil || !p.fits(to, id) {
			continue
		}
		if m.To = to.id; p.MayMove(m) == nil {
			p.moves[id], moves = m, append(moves, m)
			to.replicas, to.incoming, excess = to.replicas+1, to.incoming+p.size(id), excess-p.size(id)
		}
	}
	return moves
}

// withRoom returns the nodes on which to place new ranges with n replicas. It includes crowded
// nodes only as far as they are needed, the emptiest first.
func (v *View) withRoom(alive []*catalogue.Node, n int) []*catalogue.Node {
	var roomy, crowded []*catalogue.Node
	for _, d := range alive {
		if v.Nodes[d.Node].Capacity.Crowded() {
			crowded = append(crowded, d)
		} else {
			roomy = append(roomy, d)
		}
	}
	if len(roomy) == 0 {
		return alive
	}
	slices.SortStableFunc(crowded, func(a, b *catalogue.Node) int {
		return cmp.Compare(v.Nodes[a.Node].Capacity.UsedPercent(), v.Nodes[b.Node].Capacity.UsedPercent())
	})
	return append(roomy, crowded[:min(len(crowded), max(0, n-len(roomy)))]...)
}
