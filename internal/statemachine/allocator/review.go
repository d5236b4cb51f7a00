package allocator

import (
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Review says what a node should change, and what placement must learn from it.
type Review struct {
	Remove []Replica // replicas that no range needs any more
	// ranges that lack their first replica on the node, and records that its replicas of chains
	// lack
	Create   []base.RangeDescriptor
	Describe []base.RangeID // ranges that have changed since the catalogue learned of them
	// Except are the ranges that a lease of the node must not cover: its replicas there take part
	// in epochs that are not those of the records, so others may go on without them.
	Except []base.RangeID
}

// Review compares the replicas of a node with the catalogue, where the two may differ.
func (v *View) Review(from base.NodeID, now clock.Mono) (r Review) {
	node := v.Nodes[from]
	for _, id := range slices.Sorted(maps.Keys(node.needsReview)) {
		held, holds := v.replica(from, id), node.holds[id]
		d, own := v.Catalogue.Range(id), base.ReplicaDescriptor{}
		if d != nil {
			own, _ = d.ReplicaOn(from)
		}
		// A replica that has reached the end of a log waits for the record of the next one.
		chain := d != nil && (d.Protocol == base.ProtocolChain || held.Next == d.Protocol)
		except := held.Active &&
			(own.Replica != held.Replica || d.Protocol != base.ProtocolChain || d.ConfigEpoch != held.ConfigEpoch)
		if except && !plant.On(plant.GrantToStale) && (own.Replica != 0 || !plant.On(plant.GrantToFormer)) {
			r.Except = append(r.Except, id)
		}
		switch {
		case holds && (v.Catalogue.Dropped.Get(catalogue.DroppedKey(id)) != nil || v.Former(held, now)):
			r.Remove = append(r.Remove, held)
		// Of a range that was split off from one of a deleted topic, there may be too few replicas
		// to elect an orderer: the others were destroyed before they applied the split.
		case holds && d == nil, held.IsLeader && (held.SpanEpoch > d.SpanEpoch || held.ConfigEpoch > d.ConfigEpoch):
			r.Describe = append(r.Describe, id)
		// Once its members have changed, a range has a leader, from which a new replica gets its
		// state.
		case !holds && own.Replica != 0 && d.ConfigEpoch == 1 && !v.Lost(own):
			r.Create = append(r.Create, *d)
		// A chain's replica goes by the record: it installs that, or begins without data.
		case chain && own.Replica != 0 && !v.Lost(own) && held.ConfigEpoch != d.ConfigEpoch &&
			!plant.On(plant.GrantToStale):
			r.Create = append(r.Create, *d)
		case !except && own.Replica == held.Replica || !holds:
			delete(node.needsReview, id)
		}
	}
	return r
}
