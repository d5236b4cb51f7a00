package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const (
	// maxAutoHistoryMS is the longest time for which the HistoryAuto policy keeps old versions, in
	// milliseconds.
	maxAutoHistoryMS = 24 * 3600 * 1000
	// Each range has a size budget for old versions, normally ten times the size of its live data.
	// minOldAllowance is the minimum budget, in bytes. If old versions exceed the budget, the
	// HistoryAuto policy keeps them for a shorter time.
	minOldAllowance = 64 << 20
	// minGarbageBytes is how many bytes of old versions a range must have before its GC threshold
	// is raised. Old versions must also make up at least a quarter of the range's data.
	minGarbageBytes = 1 << 20
)

// Aged describes a range that holds too much MVCC history. Its leader should raise the GC
// threshold, so that old versions can be deleted.
type Aged struct {
	*base.RangeDescriptor
	Leader base.NodeID
	Keeps  int64 // how much history to keep, in milliseconds
}

// Aged returns the ranges in this planning pass that hold more MVCC history than their keyspace's
// policy requires. It omits a range if less than a quarter of the range's history could be dropped.
// Otherwise the GC threshold of an idle range would be updated over and over.
func (p *Pass) Aged(nowMS int64, lead base.Lead) (list []Aged) {
	for d := range each(p.busy, p.steady, p.chains) {
		k := p.Catalogue.Keyspace(d.Keyspace)
		if k == nil || k.History == catalogue.HistoryForever {
			continue
		}
		current := d.leader.SpanEpoch == d.SpanEpoch
		// A third of the live data is a quarter of all data.
		worthCollecting := d.leader.Old >= max(minGarbageBytes, d.leader.Live/3)
		if !current || !worthCollecting {
			continue
		}
		keeps := int64(k.History)
		if k.History == catalogue.HistoryAuto {
			keeps = autoKeeps(d.leader.Old, d.leader.Live, p.crowded(d.RangeDescriptor))
		}
		if has := lead.ClockFor(nowMS, keeps) - d.leader.GCThreshold.Millis(); has-keeps >= has/4 {
			list = append(list, Aged{d.RangeDescriptor, d.leader.node, keeps})
		}
	}
	return list
}

// autoKeeps returns how long the HistoryAuto policy keeps old versions, in milliseconds. Each range
// has a size budget for old versions, and the time shrinks in proportion when they exceed it. For
// example, the time is halved if they take twice the budget. If a disk is nearly full (`crowded`),
// the result is catalogue.MinHistory.
func autoKeeps(old, live uint64, crowded bool) int64 {
	if crowded {
		return int64(catalogue.MinHistory)
	}
	may := max(minOldAllowance, 10*live)
	return max(int64(maxAutoHistoryMS*min(1, float64(may)/float64(old))), int64(catalogue.MinHistory))
}

// crowded reports whether any replica of the range is on a nearly full disk. The range must then
// raise its GC threshold soon. Once the disk is full, the replica accepts no log entries, so it
// would never learn of a new threshold.
func (v *View) crowded(d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		n := v.Nodes[r.Node]
		return n != nil && n.Capacity.DiskFree < 2*n.Capacity.Reserve()
	})
}
