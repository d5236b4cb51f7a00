package allocator

import (
	"cmp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// These thresholds are percentages of a disk's usable space. The gaps between them keep a replica
// from moving back. They apply to every cluster, and evenness.go adds bounds that follow the mean.
const (
	// crowdedPercent is the use above which a node gets no new replica while another has room.
	crowdedPercent = 80
	// A node above shedPercent gives replicas to other nodes, until it is down to relievedPercent.
	shedPercent     = 90
	relievedPercent = 85
	// For refillDelay after shedding, a node counts as crowded if its use is above refillPercent.
	refillPercent = 60
	// similarPercent is the difference below which two crowded disks count as equally full.
	similarPercent = 3
)

const (
	// maxShedMoves limits how many replicas leave a disk at once.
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
	return int64(c.used()) - int64(c.usable()/100*percent)
}

func (c Capacity) used() uint64   { return c.DiskTotal - min(c.DiskTotal, c.DiskFree) }
func (c Capacity) usable() uint64 { return c.DiskTotal - c.Reserve() }

// Crowded reports whether the disk is so full that the node may shed replicas until it reports more
// free space. It should then free the space of deleted data at once.
func (c Capacity) Crowded() bool { return c.excess(alertPercent-minGap) > 0 }

// UsedPercent returns how much of the disk's usable space is taken. At 100, the node is low on
// space.
func (c Capacity) UsedPercent() uint32 {
	return uint32(min(100, c.used()*100/max(1, c.usable())))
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
	p.bounds = p.diskBounds(p.now)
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
		tooSoonToRefill := p.now < n.refillAt && n.Capacity.excess(refillPercent) > 0
		h.crowded = n.Capacity.excess(p.limit) > 0 || tooSoonToRefill
		h.heavy = h.crowded || p.bounds.accept.excess(n) > 0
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
	excess := c.excess(p.limit) + h.incoming + h.promised + p.size(id)
	return !h.crowded && excess <= 0 && p.missingRoom(h, id)+h.promised <= 0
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

// withRoom returns the nodes on which to place new ranges with n replicas. It includes crowded
// nodes, the emptiest first, only if they are needed for that count or for another failure domain.
func (v *View) withRoom(alive []*catalogue.Node, n int, now clock.Mono) (list []*catalogue.Node) {
	var crowded []*catalogue.Node
	accept := v.diskBounds(now).accept
	for _, d := range alive {
		if accept.excess(v.Nodes[d.Node]) > 0 {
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
