package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const (
	// maxAutoHistoryMS is the longest time for which HistoryAuto keeps old versions, in
	// milliseconds.
	maxAutoHistoryMS = 24 * 3600 * 1000
	// minOldAllowance is the smallest size budget that a range gets for old versions, in bytes. The
	// budget is normally ten times the size of the range's live data. If old versions exceed the
	// budget, the HistoryAuto policy keeps them for a shorter time.
	minOldAllowance = 64 << 20
	// minGarbageBytes is the minimum size of old versions that justifies raising the GC threshold.
	// Old versions must also make up a quarter of the range's data.
	minGarbageBytes = 1 << 20
)

// Aged is a range whose leader should raise the GC threshold, so that old versions can be
// garbage-collected.
type Aged struct {
	*base.RangeDescriptor
	Leader base.NodeID
	Keeps  int64 // how much history to keep, in milliseconds
}

// Aged returns the ranges in this planning pass that hold more MVCC history than their keyspace's
// policy requires. A range is included only if raising its GC threshold would drop at least a
// quarter of its history. This minimum avoids repeated updates to idle ranges.
func (p *Pass) Aged(nowMS int64) (list []Aged) {
	for _, d := range slices.Concat(p.busy, p.steady, p.chains) {
		k := p.Catalogue.Keyspace(d.Keyspace)
		if k == nil || k.History == catalogue.HistoryForever || d.leader.SpanEpoch != d.SpanEpoch ||
			d.leader.Old < max(minGarbageBytes, d.leader.Live/3) {
			continue
		}
		keeps := int64(k.History)
		if k.History == catalogue.HistoryAuto {
			keeps = autoKeeps(d.leader.Old, d.leader.Live, p.crowded(d.RangeDescriptor))
		}
		if has := nowMS - d.leader.GCThreshold.Millis(); has-keeps >= has/4 {
			list = append(list, Aged{d.RangeDescriptor, d.leader.node, keeps})
		}
	}
	return list
}

// autoKeeps returns how long the HistoryAuto policy keeps old versions, in milliseconds. If the
// size of the old versions exceeds their budget, the time shrinks in proportion. For example, it is
// halved if they take twice their budget. If `crowded` is set, a disk is nearly full, and the
// result is catalogue.MinHistory.
func autoKeeps(old, live uint64, crowded bool) int64 {
	if crowded {
		return int64(catalogue.MinHistory)
	}
	may := max(minOldAllowance, 10*live)
	return max(int64(maxAutoHistoryMS*min(1, float64(may)/float64(old))), int64(catalogue.MinHistory))
}

// crowded reports whether any node of the range has a nearly full disk. The GC threshold must rise
// before the disk is full, because a replica on a full disk accepts no log entries and would never
// learn the new threshold.
func (v *View) crowded(d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		n := v.Nodes[r.Node]
		return n != nil && n.Capacity.DiskFree < 2*n.Capacity.Reserve()
	})
}
