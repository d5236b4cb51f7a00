package allocator

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Ranges above their policy's size are split automatically. Only a leader's report with the
// catalogue's span epoch counts.
func TestLarger(t *testing.T) {
	v := view(t, 3, 1, 2)
	v.Split = 100
	put := func(id base.RangeID, span base.Span, ks base.KeyspaceID, topic base.TopicID) {
		v.hold(t, catalogue.NewRange(id, span, ks, topic, []base.NodeID{1, 2, 3}))
	}
	put(1, keys.KeyspaceSpan(base.SystemKeyspace), base.SystemKeyspace, 0)
	put(2, keys.KeyspaceSpan(base.DefaultKeyspace), base.DefaultKeyspace, 0)
	for id := base.RangeID(3); id <= 7; id++ {
		put(id, keys.PartitionSpan(base.TopicID(id), 0, 1), 0, base.TopicID(id))
	}
	chain := catalogue.NewRange(8, keys.PartitionSpan(8, 0, 1), 0, 8, []base.NodeID{1, 2, 3})
	chain.Protocol, chain.ConfigEpoch, chain.Term = base.ProtocolChain, base.FirstEpoch, base.FirstEpoch
	for i := range chain.Replicas {
		chain.Replicas[i].Role = base.RoleServing
	}
	v.hold(t, chain)
	v.Report(1, false, []Replica{
		{Range: 8, IsLeader: true, Bytes: 103, SpanEpoch: 1, Term: 7},
		{Range: 1, IsLeader: true, Bytes: 500, SpanEpoch: 1, Term: 7},
		{Range: 2, IsLeader: true, Bytes: 500, SpanEpoch: 1, Term: 7},
		{Range: 3, IsLeader: true, Bytes: 100, SpanEpoch: 1, Term: 7},
		{Range: 4, IsLeader: true, Bytes: 101, SpanEpoch: 1, Term: 7},
		{Range: 5, IsLeader: true, Bytes: 101, SpanEpoch: 2, Term: 7}, // it has split since
		{Range: 6, Bytes: 101, SpanEpoch: 1, Term: 7},
		{Range: 7, IsLeader: true, Bytes: 101, SpanEpoch: 1, Term: 7}, // node 2 orders it by now
	}, nil)
	v.set(2, Replica{Range: 7, IsLeader: true, Bytes: 102, SpanEpoch: 1, Term: 8})
	kept := chain
	kept.Range, kept.Span, kept.Topic = 9, keys.PartitionSpan(9, 0, 1), 9
	kept.Replicas = slices.Clone(chain.Replicas)
	kept.Replicas[2].Role = base.RoleOrphan
	v.hold(t, kept)
	// not while a node keeps data that was given up
	v.set(1, Replica{Range: 9, IsLeader: true, Bytes: 104, SpanEpoch: 1, Term: 7})
	var got []Large
	for _, d := range v.Pass(minute).Large() {
		got = append(got, Large{nil, d.Leader, d.Bytes})
	}
	if want := []Large{{nil, 1, 101}, {nil, 2, 102}, {nil, 1, 103}}; !slices.Equal(got, want) {
		t.Errorf("%v are too large, not %v", got, want)
	}
}
