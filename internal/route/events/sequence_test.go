package events_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (m *member) publishAll(t *testing.T, list ...timeline.NewEvent) {
	t.Helper()
	if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: list})); err != nil {
		t.Fatal(err)
	}
}

func TestNextSeqsCountsCancelledEvents(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		m.publishAll(t, timeline.NewEvent{DelayMS: 3_600_000}, timeline.NewEvent{},
			timeline.NewEvent{MessageID: "last", DelayMS: 3_600_000})
		if _, err := m.events.Cancel(t.Context(), base.RequestID{}, "t",
			[]events.Ref{{Ref: timeline.Ref{MessageID: "last"}}}); err != nil {
			t.Fatal(err)
		}
		for _, n := range w.nodes { // one of them has no replica
			got, err := w.at(n.id).events.NextSeqs(t.Context(), "t", nil)
			if err != nil || !maps.Equal(got, map[base.Partition]uint64{0: 3}) {
				t.Errorf("node %d returns %v, %v; want 3", n.id, got, err)
			}
		}
	})
}

// Between two pages, one event is published behind the listing, and then one ahead of it.
func TestReplayStoredLeavesNoGapBelowItsHighestNumber(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		var want []string
		var pending []timeline.NewEvent
		for i := range timeline.MaxPageEvents + 1 {
			want = append(want, fmt.Sprint(i))
			pending = append(pending, timeline.NewEvent{MessageID: want[i], DelayMS: 3_600_000})
		}
		m.publishAll(t, pending...)
		var got []string
		err := m.events.ReplayStored(t.Context(), "t", events.Stored{}, func(found []timeline.Listed, _ events.Mark) error {
			if got == nil {
				m.publishAll(t, timeline.NewEvent{MessageID: "behind"},
					timeline.NewEvent{MessageID: "ahead", DelayMS: 7_200_000})
			}
			for _, e := range found {
				got = append(got, e.MessageID)
			}
			return nil
		})
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("got %d events, %v; want the %d that existed at the start", len(got), err, len(want))
		}
	})
}
