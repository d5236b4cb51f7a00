package events

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// JoinRanges subscribes to a topic that lies in these ranges, of so many partitions each, without
// asking a catalogue.
func (g *Gateway) JoinRanges(
	t catalogue.Topic, group catalogue.Group, ranges []base.RangeDescriptor, each int,
) *Subscription {
	var list [][]base.Partition
	for i, d := range ranges {
		g.router.Remember(d)
		list = append(list, nil)
		for p := range each {
			list[i] = append(list[i], base.Partition(i*each+p))
		}
	}
	return g.subscribe(t, group, list, Scope{})
}

// PartitionsSpan returns the span of some of a topic's partitions.
func PartitionsSpan(t base.TopicID, from, to base.Partition) base.Span {
	return base.Span{
		Start: keys.Partition(base.PartitionID{Topic: t, Partition: from}),
		End:   keys.Partition(base.PartitionID{Topic: t, Partition: to}),
	}
}

// Poll polls only this subscription, for a client that reads its response at once.
func (s *Subscription) Poll(ctx context.Context, p Poll) ([]wire.Delivery, error) {
	results, release := s.gateway.Poll(ctx, []*Subscription{s}, p)
	release()
	return results[0].Deliveries, results[0].Err
}

// Throttled reports whether any of the subscription's sessions is throttled.
func (s *Subscription) Throttled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range s.ranges {
		if l.throttle != nil {
			return true
		}
	}
	return false
}
