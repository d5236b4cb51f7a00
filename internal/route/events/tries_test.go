package events_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A request that its client retries through other nodes is published once, and every attempt gets
// the result of the first (K10).
func TestRetriesThroughOtherNodesPublishOnce(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 8})
		w.well()
		for _, named := range []*uint32{nil, new(uint32(5)), new(uint32(1<<32 - 1))} {
			id := w.at(1).store.Timestamps().NewRequest()
			b := events.Batch{Topic: "t", Events: make([]timeline.NewEvent, 3), Request: id, Partition: named}
			first, err := w.at(1).events.Publish(t.Context(), b)
			if err != nil {
				t.Fatal(err)
			}
			for _, node := range w.nodes {
				again, err := w.at(node.id).events.Publish(t.Context(), b)
				if err != nil || len(again) != 3 {
					t.Fatal(again, err)
				}
				for i := range again {
					if again[i] != first[i] || again[i].Err != nil ||
						named != nil && uint32(again[i].Partition) != *named%8 {
						t.Errorf("event %d was published as %+v, then as %+v", i, first[i], again[i])
					}
				}
			}
		}
	})
}
