package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// damaged reports whether a node has a replica of the range that has lost its state (S10).
func (v *View) damaged(on base.NodeID, id base.RangeID) bool {
	n := v.Nodes[on]
	if n == nil || len(n.Damaged) == 0 {
		return false
	}
	_, found := slices.BinarySearch(n.Damaged, id)
	return found
}

// Unrepairable reports whether a range has a damaged replica, and none that could repair it.
func (v *View) Unrepairable(d *base.RangeDescriptor) bool {
	some := false
	for _, r := range d.Replicas {
		if v.damaged(r.Node, d.Range) {
			some = true
		} else if v.mayReturn(r) {
			return false
		}
	}
	return some
}

// reviewDamaged tells a node the members of each range whose replica is damaged there, so that it
// can ask them for a snapshot. If the replica has left its range, the node removes it instead.
func (v *View) reviewDamaged(from base.NodeID, now clock.Mono, r *Review) {
	for _, id := range v.Nodes[from].Damaged {
		d := v.Catalogue.Range(id)
		if d == nil {
			// The record of a dropped range leads to its own removals. A range that some node
			// holds may be the result of a split that the catalogue lacks.
			if v.Catalogue.Dropped.Get(catalogue.DroppedKey(id)) == nil && !v.MayHaveStaleReplicas(now) {
				r.Remove = append(r.Remove, Replica{Range: id})
			}
			continue
		}
		switch own, member := d.ReplicaOn(from); {
		case member && own.Role != base.RoleOrphan && !v.Lost(own):
			if !slices.ContainsFunc(r.Create, func(o base.RangeDescriptor) bool { return o.Range == id }) {
				r.Create = append(r.Create, *d)
			}
		case !member && v.leaderReport(v.reports.of(id), now).ConfigEpoch == d.ConfigEpoch &&
			v.Former(Replica{Range: id}, now):
			// The replica's ID was lost with its state, so every ID that it may have had gets a
			// tombstone.
			for former := base.ReplicaID(1); former < d.NextReplica; former++ {
				if d.NodeOf(former) == 0 {
					r.Remove = append(r.Remove, Replica{Range: id, Replica: former})
				}
			}
		}
	}
}
