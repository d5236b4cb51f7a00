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
func (p *Pass) markCrowded() {
	for id, h := range p.hosts {
		if h.alive && h.leaveReason == "" && !p.Nodes[id].Capacity.Crowded() {
			p.room = true
		}
	}
	for id, h := range p.hosts {
		h.crowded = p.room && h.alive && p.Nodes[id].Capacity.Crowded()
	}
}

// fits reports whether node h can take a replica of a range without becoming crowded.
func (p *Pass) fits(h *host, id base.RangeID) bool {
	c := p.Nodes[h.id].Capacity
	return !p.room || c.DiskTotal == 0 || c.excess(crowdedPercent)+h.incoming+p.size(id) <= 0
}

// size returns the size of a range's largest replica.
func (v *View) size(id base.RangeID) (bytes int64) {
	for _, r := range v.reports.of(id) {
		bytes = max(bytes, int64(r.Bytes))
	}
	return bytes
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
		if h := p.hosts[m.To]; h != nil && m.From != 0 {
			h.incoming += p.size(m.Range)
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
