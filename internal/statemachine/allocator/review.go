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
	// Create lists the descriptors from which the node must create or update a replica. These
	// belong to new ranges whose initial replica is missing on the node, and to chains whose latest
	// record the node has not installed.
	Create   []base.RangeDescriptor
	Describe []base.RangeID // ranges whose descriptors the node must send, because the catalogue is stale
	// Except lists the ranges that the node's read lease must not cover. The node's replica of each
	// is active in a different epoch than the catalogue shows, so the chain may have continued
	// without that replica.
	Except []base.RangeID
}

// Review compares a node's reported replicas with the catalogue. It checks only the ranges that
// have been marked as possibly different.
func (v *View) Review(from base.NodeID, now clock.Mono) (r Review) {
	node := v.Nodes[from]
	for _, id := range slices.Sorted(maps.Keys(node.needsReview)) {
		held, holds := v.replica(from, id), node.holds[id]
		d, own := v.Catalogue.Range(id), base.ReplicaDescriptor{}
		if d != nil {
			own, _ = d.ReplicaOn(from)
		}
		// A replica that has reached the end of its old protocol's log needs the new protocol's
		// record. It receives that record in the same way as a chain replica.
		chain := d != nil && (d.Protocol == base.ProtocolChain || held.Next == d.Protocol)
		except := held.Active &&
			(own.Replica != held.Replica || d.Protocol != base.ProtocolChain || d.ConfigEpoch != held.ConfigEpoch)
		if except {
			r.Except = append(r.Except, id)
		}
		switch {
		case holds && (v.Catalogue.Dropped.Get(catalogue.DroppedKey(id)) != nil || v.Former(held, now)):
			r.Remove = append(r.Remove, held)
		// If the catalogue does not know the range, request the descriptor even from a follower,
		// because the range may never elect a leader. This happens if it was split from a range of
		// a deleted topic, and the other replicas were destroyed before they applied the split.
		case holds && d == nil, held.IsLeader && (held.SpanEpoch > d.SpanEpoch || held.ConfigEpoch > d.ConfigEpoch):
			r.Describe = append(r.Describe, id)
		// Only the initial replicas are created this way. After a membership change the range has a
		// leader, which sends a new replica its state.
		case !holds && own.Replica != 0 && d.ConfigEpoch == 1 && !v.Lost(own):
			r.Create = append(r.Create, *d)
		// Send the chain's record to the node. An existing replica installs the record, and a
		// missing replica is created empty.
		case chain && own.Replica != 0 && !v.Lost(own) && held.ConfigEpoch != d.ConfigEpoch:
			r.Create = append(r.Create, *d)
		case !except && own.Replica == held.Replica || !holds:
			delete(node.needsReview, id)
		}
	}
	return r
}
