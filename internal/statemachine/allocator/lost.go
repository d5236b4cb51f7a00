package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// instance returns the current instance ID of a node, or 0 if the node is not in the catalogue.
func (v *View) instance(id base.NodeID) base.InstanceID {
	if n := v.Catalogue.Node(id); n != nil {
		return n.Instance
	}
	return 0
}

// Bind records each node's current instance ID in the replica descriptors of newly created ranges.
// This ties a replica to the data that its node has now, so that a later loss of that data can be
// detected.
func (v *View) Bind(ranges []base.RangeDescriptor) {
	for _, d := range ranges {
		for i := range d.Replicas {
			d.Replicas[i].Instance = v.instance(d.Replicas[i].Node)
		}
	}
}

// Lost reports whether a replica is permanently gone, because its node has lost its data. Such a
// node rejoins the cluster with a new instance ID.
func (v *View) Lost(r base.ReplicaDescriptor) bool {
	n := v.Catalogue.Node(r.Node)
	return n != nil && n.Instance != r.Instance
}

// withoutLost returns a range's member list without the replicas whose nodes have lost their data.
// It also returns the reason for the change. The list is nil if no replica is lost, or if the range
// is in a Raft joint configuration.
//
// Lost replicas are removed before replacements are added, because a replacement might have to be
// placed on the same node. This order does not weaken fault tolerance, because a lost voter counts
// toward the quorum size but can never vote.
func (v *View) withoutLost(d *base.RangeDescriptor) ([]base.ReplicaDescriptor, string) {
	i := slices.IndexFunc(d.Replicas, v.Lost)
	if i < 0 || inJointConfiguration(d) {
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
