package events

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// JoinRanges subscribes to a topic that lies in these ranges, of so many partitions each, without
// asking a catalogue.
func (g *Gateway) JoinRanges(
	t catalogue.Topic, group catalogue.Group, ranges []base.RangeDescriptor, each int, who subscription.Identity,
) *subscription.Subscription {
	var list [][]base.Partition
	for i, d := range ranges {
		g.router.Remember(d)
		list = append(list, nil)
		for p := range each {
			list[i] = append(list[i], base.Partition(i*each+p))
		}
	}
	return g.Subscriptions.Start(t, group, list, subscription.Scope{Identity: who})
}

// PartitionsSpan returns the span of some of a topic's partitions.
func PartitionsSpan(t base.TopicID, from, to base.Partition) base.Span {
	return base.Span{
		Start: keys.Partition(base.PartitionID{Topic: t, Partition: from}),
		End:   keys.Partition(base.PartitionID{Topic: t, Partition: to}),
	}
}
