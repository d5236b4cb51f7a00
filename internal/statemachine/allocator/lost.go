package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// instance returns the present instance of a node.
func (v *View) instance(id base.NodeID) base.InstanceID {
	if n := v.Catalogue.Node(id); n != nil {
		return n.Instance
	}
	return 0
}

// Bind writes into new ranges which instances of their nodes will hold the replicas.
func (v *View) Bind(ranges []base.RangeDescriptor) {
	for _, d := range ranges {
		for i := range d.Replicas {
			d.Replicas[i].Instance = v.instance(d.Replicas[i].Node)
		}
	}
}

// Lost says whether a replica is gone for good, because its node has lost its stores since and is
// another instance now.
func (v *View) Lost(r base.ReplicaDescriptor) bool {
	n := v.Catalogue.Node(r.Node)
	return n != nil && n.Instance != r.Instance && !plant.On(plant.InstanceIgnored)
}

// withoutLost returns the members of a range without those that are lost, and why; nil if none is.
// They leave before new ones come, because the new ones may belong on the same nodes. That costs no
// safety: a lost voter counts among those of whom a majority must agree, and never does.
func (v *View) withoutLost(d *base.RangeDescriptor) ([]base.ReplicaDescriptor, string) {
	i := slices.IndexFunc(d.Replicas, v.Lost)
	if i < 0 || slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return r.Role.Joint() }) {
		return nil, ""
	}
	cause := fmt.Sprintf("node %d has lost its stores", d.Replicas[i].Node)
	to := slices.Clone(d.Replicas)
	if l := slices.IndexFunc(to, func(r base.ReplicaDescriptor) bool {
		return r.Role == base.RoleLearner && v.Lost(r)
	}); l >= 0 {
		return slices.Delete(to, l, l+1), cause
	}
	for i := range to {
		if v.Lost(to[i]) {
			to[i].Role = base.RoleOutgoing
		}
	}
	return to, cause
}
