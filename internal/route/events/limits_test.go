package events_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// While the limits of a topic change, an unavailable range does not block publishes to the other
// ranges. It gets the limits later, even though the caller that changed them has timed out.
func TestPublishesContinueWhileLimitsChange(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		one := w.at(1)
		one.create(t, wire.CreateTopic{Name: "t", Partitions: 3, Replicas: 1})
		topic, err := one.events.Topic(t.Context(), "t")
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := one.router.WithTimeout(t.Context())
		defer cancel()
		at := make(map[base.NodeID]uint32) // partitions by node
		for p := range uint32(3) {
			rt, err := one.router.Lookup(ctx,
				keys.Partition(base.PartitionID{Topic: topic.ID, Partition: base.Partition(p)}))
			if err != nil {
				t.Fatal(err)
			}
			at[rt.Desc.Replicas[0].Node] = p
		}
		if len(at) != 3 {
			t.Fatalf("the partitions are at %v", at)
		}
		w.freeze(3)
		change := wire.AlterTopic{Name: "t", LimitsChange: wire.LimitsChange{MaxEventBytes: new(uint64(9))}}
		for topic.Known != catalogue.LimitsOutdated {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			if _, err = one.events.AlterTopic(ctx, change); err == nil {
				t.Fatal("the limits are in force at a node that is away")
			}
			if now, err := one.events.Topic(ctx, "t"); err == nil {
				topic = now
			}
			cancel()
		}
		for _, n := range []base.NodeID{1, 2} {
			p := at[n]
			out, err := one.events.Publish(t.Context(),
				events.Batch{Topic: "t", Partition: &p, Events: make([]timeline.NewEvent, 1)})
			if err != nil || out[0].Err != nil {
				t.Errorf("a publish to node %d: %+v, %v", n, out, err)
			}
		}
		w.thaw(3)
		for end := time.Now().Add(time.Minute); topic.Known != catalogue.LimitsKnown; <-time.After(time.Second) {
			if topic, err = one.events.Topic(t.Context(), "t"); time.Now().After(end) {
				t.Fatalf("a minute after all are back, the limits are not in force everywhere: %+v, %v", topic, err)
			}
		}
	})
}
