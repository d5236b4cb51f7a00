package events_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These changes are written to the catalogue first and to the topic's ranges afterwards. They have
// therefore taken effect even if a range is down.
func TestChangeThatMissesARangeHasUnknownOutcome(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1, Replicas: 1}).Topic
		ctx, cancel := w.at(1).router.WithTimeout(t.Context())
		defer cancel()
		route, err := w.at(1).router.Lookup(ctx, keys.Partition(base.PartitionID{Topic: topic.ID}))
		if err != nil {
			t.Fatal(err)
		}
		holder := route.Desc.Replicas[0].Node
		g := events.Groups{Gateway: w.at(holder%3 + 1).events}
		earliest := events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
		if _, err := g.Create(t.Context(), "t", "deleted", earliest); err != nil {
			t.Fatal(err)
		}
		w.nodes[holder-1].kill()

		_, created := g.Create(t.Context(), "t", "new", earliest)
		deleted := g.Delete(t.Context(), "t", "deleted")
		_, limited := g.AlterTopic(t.Context(),
			wire.AlterTopic{Name: "t", LimitsChange: wire.LimitsChange{QuotaBytes: new(uint64(1 << 30))}})
		for name, err := range map[string]error{"create": created, "delete": deleted, "alter topic": limited} {
			if fault.KindOf(err) != fault.UnknownOutcome {
				t.Errorf("%s: %s: %v", name, fault.KindOf(err), err)
			}
		}
	})
}

func TestPollThatTimesOutIsNotCancelled(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		sub := newSpreadTopic(t, w, 1, 0).join("g", timeline.PollingMember, timeline.Policy{Paused: true})
		defer sub.Close()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := pollOne(ctx, sub, subscription.Poll{Events: 1, Bytes: 1 << 20, Wait: time.Minute})
		if fault.KindOf(err) != fault.Deadline {
			t.Errorf("the poll has the result %v", err)
		}
	})
}
