package events_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// receive returns how many deliveries a member of a group gets, at most want, in so long.
func receive(t *testing.T, sub *subscription.Subscription, want int, within time.Duration) int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), within)
	defer cancel()
	sub.Grant(want)
	got := 0
	for got < want {
		deliveries, err := sub.Next(ctx)
		if err != nil {
			break
		}
		got += len(deliveries)
	}
	return got
}

// Messages between nodes are sized by the full weight of their events, not only by the payloads. An
// event that one member returns reaches the next member, on any node, however large its headers
// are.
func TestHeavyHeadersReachTheNextMember(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
		w.well()
		const count = 40
		for range count {
			heavy := []timeline.NewEvent{
				{Payload: []byte{1}, Headers: []timeline.Header{{Name: "heavy", Value: make([]byte, 1e6)}}},
			}
			if got, err := w.at(1).events.Publish(t.Context(), events.Batch{Topic: "t", Events: heavy}); err != nil ||
				got[0].Err != nil {
				t.Fatal(got, err)
			}
		}
		r, err := w.at(1).events.RangeOf(t.Context(), base.PartitionID{Topic: topic.ID})
		if err != nil {
			t.Fatal(err)
		}
		leads := func(n *node) bool { return w.at(n.id).store.Replica(r).Serving }
		leader := slices.IndexFunc(w.nodes, leads)
		for _, i := range []int{leader, (leader + 1) % len(w.nodes)} {
			sub, err := w.at(w.nodes[i].id).events.Subscribe(t.Context(), "t", "g", earliest, anyone)
			if err != nil {
				t.Fatal(err)
			}
			if got := receive(t, sub, count, 5*time.Second); got != count {
				t.Errorf("the member at node %d got %d of %d events", i+1, got, count)
			}
			sub.Close()
		}
	})
}
