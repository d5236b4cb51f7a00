package allocator

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Balancing by size keeps each disk near the cluster's mean use, long before it is full. A disk
// sheds replicas from an upper bound down to a lower one, and no balancing move takes a disk above
// the lower one. Moves leave the mean unchanged, because it is weighted by the disks' sizes. A disk
// that has shed its replicas therefore sheds again only after its data has grown.

// These are percentages of a disk's usable space.
const (
	// A disk sheds from shedMargin above the mean, down to evenMargin above it.
	shedMargin = 15
	evenMargin = 5
	// minShedPercent keeps replicas in place while their disk has plenty of room.
	minShedPercent = 50
	// alertPercent is where the alert AlmanacDiskFilling fires, at the earliest. A disk sheds from
	// there at the latest, unless the mean itself is near it.
	alertPercent = 80
	// minGap separates the two bounds.
	minGap = 5
)

// diskBound limits the use of a disk, in percent of its usable space. A disk exceeds it if its use
// is above `hard`, or if both its use is above `soft` and its replicas take more than `data`.
//
// The last condition keeps other programs' files from driving all replicas off a node. It also ends
// the shedding at once, although compactions free the space only later.
type diskBound struct{ hard, soft, data uint64 }

// excess returns by how many bytes a node exceeds the bound. It is negative if there is room.
func (b diskBound) excess(n *Node) int64 {
	c := n.Capacity
	if c.DiskTotal == 0 {
		return 0
	}
	dataExcess := int64(n.bytes) - int64(c.usable()/100*b.data)
	return max(c.excess(b.hard), min(c.excess(b.soft), dataExcess))
}

type diskBounds struct {
	shed   diskBound // a disk above it starts to shed replicas
	even   diskBound // a disk sheds down to it
	accept diskBound // balancing fills a disk up to it, which is never above `even` while disks shed
}

// diskBounds returns the bounds for the current mean. Without balancing, they leave all decisions
// to the rules for full disks. So they do with two nodes, whose ranges should stay together.
func (v *View) diskBounds(now clock.Mono) diskBounds {
	limit := v.useLimit(now)
	if v.NoRebalance || v.stayingCount() < 3 {
		never := diskBound{math.MaxUint8, math.MaxUint8, 0}
		return diskBounds{shed: never, even: never, accept: diskBound{limit, limit, 0}}
	}
	use, data := v.meanUse(now)
	even := diskBound{
		hard: max(use+evenMargin, alertPercent-minGap),
		soft: max(use+evenMargin, minShedPercent-minGap),
		data: data + evenMargin,
	}
	shed := diskBound{hard: even.hard + minGap, soft: max(use+shedMargin, minShedPercent), data: even.data + minGap}
	accept := even
	accept.hard = min(even.hard, limit)
	return diskBounds{shed, even, accept}
}

// meanUse returns the percentage of the cluster's usable space that is in use, and the percentage
// that replicas take.
func (v *View) meanUse(now clock.Mono) (use, data uint64) {
	var usable uint64
	for id, n := range v.Nodes {
		if v.Alive(id, now) && !v.drained(id) && n.Capacity.DiskTotal > 0 {
			usable += n.Capacity.usable()
			use += n.Capacity.used()
			data += n.bytes
		}
	}
	percent := max(1, usable/100)
	return use / percent, data / percent
}

// staysEven reports whether balancing may give node h a replica of a range.
func (p *Pass) staysEven(h *host, id base.RangeID) bool {
	if !p.fits(h, id) || p.freeMemory(h.id, ShareForNew) < memoryOf(p.Catalogue.Range(id)) {
		return false
	}
	n := p.Nodes[h.id]
	return n.Capacity.DiskTotal == 0 || p.bounds.accept.excess(n)+h.incoming+h.promised+p.size(id) <= 0
}

// worthMoving reports whether moving a range would even out a node's disk noticeably. Otherwise a
// partition that fits nowhere else would drive all small replicas off its node.
func (p *Pass) worthMoving(n *Node, id base.RangeID) bool {
	const minBytes = 1 << 20
	mean := int64(n.bytes) / int64(len(n.holds))
	return p.size(id)-logBytes >= max(mean/10, minBytes)
}
