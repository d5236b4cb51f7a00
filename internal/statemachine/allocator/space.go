package allocator

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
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
	// For refillDelay after that, it counts as crowded unless its use falls to refillPercent.
	refillPercent = 60
	// similarPercent is the difference below which two crowded disks count as equally full.
	similarPercent = 3
)

const (
	// maxShedMoves limits how many replicas leave a full disk at once.
	maxShedMoves = 16
	// shedPause is how long a node gets to free the space of the replicas that have left it.
	shedPause   = 3 * time.Second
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

// useLimit returns the use above which a disk should get no more replicas. If all disks are
// crowded, it follows the emptiest one. Nodes that share a disk are therefore all below it.
func (v *View) useLimit(now clock.Mono) uint64 {
	lowest := uint64(100)
	for id, n := range v.Nodes {
		if v.Alive(id, now) && !v.drained(id) {
			lowest = min(lowest, uint64(n.Capacity.UsedPercent()))
		}
	}
	if lowest < crowdedPercent {
		return crowdedPercent
	}
	return min(lowest+similarPercent, 100)
}

// markCrowded marks the nodes that should get no new replica.
func (p *Pass) markCrowded(nodes []*catalogue.Node) {
	p.limit = p.useLimit(p.now)
	p.lowDisk = nil
	p.silent = nil
	for _, d := range nodes {
		h := p.hosts[d.Node]
		n := p.Nodes[d.Node]
		if !h.alive {
			p.silent = append(p.silent, h.id)
			continue
		}
		if n.Capacity.LowDisk() {
			p.lowDisk = append(p.lowDisk, h.id)
		}
		shedRecently := n.shedAt != 0 && p.now.Sub(n.shedAt) < refillDelay
		tooSoonToRefill := shedRecently && n.Capacity.excess(refillPercent) > 0
		h.crowded = n.Capacity.excess(p.limit) > 0 || tooSoonToRefill
	}
}

// Impaired returns the nodes that were low on disk space in the last pass, and those that were
// silent.
func (v *View) Impaired() (lowDisk, silent []base.NodeID) { return v.lowDisk, v.silent }

// overfills reports whether a learner's disk has filled up since the learner was added. A repair
// gives up only if the node refuses snapshots, and a rebalancing move earlier.
func (p *Pass) overfills(d visitedRange, r base.ReplicaDescriptor) bool {
	refusesSnapshot := slices.Contains(p.lowDisk, r.Node) && d.Range != base.SystemRange
	if refusesSnapshot && p.replica(r.Node, d.Range).Last == 0 {
		return true
	}
	return p.crowdsForBalance(d.RangeDescriptor, r)
}

// crowdsForBalance reports whether a learner is the target of a rebalancing move to a crowded disk.
func (p *Pass) crowdsForBalance(d *base.RangeDescriptor, r base.ReplicaDescriptor) bool {
	crowded := p.hosts[r.Node].crowded && p.Nodes[r.Node].Capacity.excess(relievedPercent) > 0
	if !crowded || d.Voters() < p.wanted(d) {
		return false
	}
	hasRecord := p.Catalogue.Moves.Get(catalogue.MoveKey(d.Range)) != nil || p.Catalogue.MergeOf(d.Range) != nil
	if hasRecord {
		return false
	}
	leaves := func(o base.ReplicaDescriptor) bool { return p.leaveReason(d, o) != "" }
	return !slices.ContainsFunc(d.Replicas, leaves)
}

// fits reports whether node h can take a replica of a range without becoming crowded.
func (p *Pass) fits(h *host, id base.RangeID) bool {
	c := p.Nodes[h.id].Capacity
	if c.DiskTotal == 0 {
		return true
	}
	return !h.crowded && c.excess(p.limit)+h.incoming+p.size(id) <= 0 && p.missingRoom(h, id) <= 0
}

// missingRoom returns how many bytes node h lacks for a replica of a range. The result is not
// positive if the node could take the replica, and still accept writes: half of its reserve covers
// compactions and the error of the estimate. The small system range works on a full disk too.
func (p *Pass) missingRoom(h *host, id base.RangeID) int64 {
	c := p.Nodes[h.id].Capacity
	if c.DiskTotal == 0 || id == base.SystemRange {
		return 0
	}
	return h.incoming + p.size(id) + int64(c.Reserve()*3/2) - int64(c.DiskFree)
}

// CeilMiB converts a missing number of bytes to MiB.
func CeilMiB(bytes int64) int64 { return (bytes + 1<<20 - 1) >> 20 }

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
	if p.limit > crowdedPercent || !p.Complete(p.now) {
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
		stillShedding := n.shedding && n.Capacity.excess(relievedPercent) > 0
		n.shedding = n.Capacity.excess(shedPercent) > 0 || stillShedding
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
		if id == base.SystemRange {
			continue // The system range is small, and works on a full disk.
		}
		if _, moving := p.moves[id]; moving || d == nil || inJointConfiguration(d) {
			continue
		}
		to := p.relief(d, from)
		if to == nil {
			continue
		}
		if m := (catalogue.Move{Range: id, From: from.id, To: to.id}); p.MayMove(m) == nil {
			p.moves[id] = m
			moves = append(moves, m)
			to.plan(p.siblings(d), share{replicas: 1})
			to.incoming += p.size(id)
			excess -= p.size(id)
		}
	}
	return moves
}

// relief returns the best node that has room for a replica that leaves a full disk, or nil. The
// range gives up its spread over failure domains only if that replica can store no more data.
func (p *Pass) relief(d *base.RangeDescriptor, from *host) (best *host) {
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
		if !p.accepts(h, d) || !p.fits(h, d.Range) {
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

// withRoom returns the nodes on which to place new ranges with n replicas. It includes crowded
// nodes, the emptiest first, only if they are needed for that count or for another failure domain.
func (v *View) withRoom(alive []*catalogue.Node, n int, now clock.Mono) (list []*catalogue.Node) {
	var crowded []*catalogue.Node
	limit := v.useLimit(now)
	for _, d := range alive {
		if v.Nodes[d.Node].Capacity.excess(limit) > 0 {
			crowded = append(crowded, d)
		} else {
			list = append(list, d)
		}
	}
	slices.SortStableFunc(crowded, func(a, b *catalogue.Node) int {
		return cmp.Compare(v.Nodes[a.Node].Capacity.UsedPercent(), v.Nodes[b.Node].Capacity.UsedPercent())
	})
	for _, d := range crowded {
		_, without := farthest(list, n)
		_, with := farthest(append(list, d), n)
		addsDomain := with < without && !v.Nodes[d.Node].Capacity.LowDisk()
		if len(list) < n || addsDomain {
			list = append(list, d)
		}
	}
	return list
}
