package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const (
	// maxAutoHistoryMS is what HistoryAuto keeps at most, in ms.
	maxAutoHistoryMS = 24 * 3600 * 1000
	// minOldAllowance is how many bytes old versions may take, besides ten times the live bytes, before
	// HistoryAuto keeps less.
	minOldAllowance = 64 << 20
	// minGarbageBytes is how many old bytes make it worth while to give up history. They must also be a
	// quarter of all.
	minGarbageBytes = 1 << 20
)

// Aged is a range whose orderer should raise the horizon, so that old versions can go.
type Aged struct {
	*base.RangeDescriptor
	Leader base.NodeID
	Keeps  int64 // ms of history that stay
}

// Aged returns the ranges of this look that have more history than their keyspaces keep. A horizon
// rises only if a quarter of the history goes, so a range that is idle is left alone.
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

// autoKeeps returns for how many ms HistoryAuto keeps old versions. If they take twice as much as
// they may, it is half as long.
func autoKeeps(old, live uint64, crowded bool) int64 {
	if crowded {
		return int64(catalogue.MinHistory)
	}
	may := max(minOldAllowance, 10*live)
	return max(int64(maxAutoHistoryMS*min(1, float64(may)/float64(old))), int64(catalogue.MinHistory))
}

// crowded says whether the disk of a node with a replica is nearly full. Once it is full, the
// replica takes no entries, so it would never learn that old versions may go.
func (v *View) crowded(d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		n := v.Nodes[r.Node]
		return n != nil && n.Capacity.DiskFree < 2*n.Capacity.Reserve()
	})
}
