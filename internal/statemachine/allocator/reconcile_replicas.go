package allocator

import (
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Review is the result of comparing a node's replicas with the catalogue. It goes into the response
// to the node's heartbeat.
type Review struct {
	Remove []Replica // replicas that no range needs any more
	// Create lists the range descriptors from which the node must create or update a replica. A
	// descriptor is listed in three cases:
	//   - The node's replica is damaged.
	//   - The range is new, and the node has not created its initial replica yet.
	//   - The node has not installed the latest configuration of a chain, or of a range that has
	//     just switched its protocol.
	Create   []base.RangeDescriptor
	Describe []base.RangeID // ranges whose descriptors the node must send, because the catalogue is stale
	// Except lists the ranges for which the node must not use its read lease. In each of these
	// ranges, the node's replica is active in a different chain configuration than the one in the
	// catalogue. The chain may therefore have continued without that replica.
	Except []base.RangeID
}

// maxCreates limits the empty replicas that one heartbeat response creates. Each takes an fsync,
// and delays the node's next heartbeat.
const maxCreates = 32

// Review compares the replicas that a node has reported with the catalogue. It checks only the
// ranges in Node.needsReview.
func (v *View) Review(from base.NodeID, now clock.Mono) (r Review) {
	node := v.Nodes[from]
	created := 0
	for _, id := range slices.Sorted(maps.Keys(node.needsReview)) {
		held := v.replica(from, id)
		holds := node.holds[id]
		d := v.Catalogue.Range(id)
		var own base.ReplicaDescriptor
		if d != nil {
			own, _ = d.ReplicaOn(from)
		}
		member := own.Replica != 0
		initial := member && d.ConfigEpoch == 1
		// A chain replica receives its range's descriptor in the heartbeat response. Do the same
		// for a replica that is switching protocols and has reached the end of its old log, because
		// it is waiting for the new descriptor.
		getsDescriptor := member && (d.Protocol == base.ProtocolChain || held.Next == d.Protocol)
		except := held.Active && !inCurrentChain(&held, own, d)
		matches := !except && own.Replica == held.Replica
		if except {
			r.Except = append(r.Except, id)
		}
		switch {
		case holds && (v.Catalogue.Dropped.Get(catalogue.DroppedKey(id)) != nil || v.Former(held, now)):
			r.Remove = append(r.Remove, held)
		// If the range is missing from the catalogue, request its descriptor even from a follower,
		// because the range may never elect a leader. This can happen if a topic is deleted just
		// after one of its ranges was split. Nodes that destroy their replicas before applying the
		// split never create the new range, so it has no quorum.
		case holds && d == nil, held.IsLeader && aheadOfCatalogue(&held, d):
			r.Describe = append(r.Describe, id)
		// The node creates a missing replica only if it is one of the range's initial replicas. A
		// replica that is added later gets its state from the range's leader instead.
		case !holds && initial && !v.Lost(own):
			if v.Queued[id] == 0 && created < maxCreates {
				r.Create = append(r.Create, *d)
				created++
			}
		// Send the chain's descriptor to the node. If the node has a replica, that replica installs
		// the new configuration. Otherwise the node creates an empty replica.
		case getsDescriptor && !v.Lost(own) && held.ConfigEpoch != d.ConfigEpoch:
			r.Create = append(r.Create, *d)
		case holds && held.SpanEpoch < d.SpanEpoch: // MayHaveStaleReplicas must still find it
		case matches || !holds:
			delete(node.needsReview, id)
		}
	}
	v.reviewDamaged(from, now, &r)
	return r
}

// inCurrentChain reports whether a replica is the member `own` of the chain d, and has installed
// the configuration that the catalogue has.
func inCurrentChain(held *Replica, own base.ReplicaDescriptor, d *base.RangeDescriptor) bool {
	return own.Replica == held.Replica && d.Protocol == base.ProtocolChain && d.ConfigEpoch == held.ConfigEpoch
}

// aheadOfCatalogue reports whether a replica has a higher epoch than its range's record.
func aheadOfCatalogue(held *Replica, d *base.RangeDescriptor) bool {
	return held.SpanEpoch > d.SpanEpoch || held.ConfigEpoch > d.ConfigEpoch
}

// MayHaveStaleReplicas reports whether any node may have a replica of a range that no longer
// exists, or may still create one by applying an old split. Such a replica campaigns, and only
// tombstones keep its former peers from joining it and forming a second owner of its keys.
func (v *View) MayHaveStaleReplicas(now clock.Mono) bool {
	for _, n := range v.Catalogue.Nodes.All() {
		if !v.Alive(n.Node, now) {
			return true
		}
		node := v.Nodes[n.Node]
		for id := range node.needsReview {
			d := v.Catalogue.Range(id)
			if node.holds[id] && (d == nil || v.replica(n.Node, id).SpanEpoch < d.SpanEpoch) {
				return true
			}
		}
	}
	return false
}
