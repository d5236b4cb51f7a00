package events_test

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/machine/timeline"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/words/base"
	"github.com/almanacdb/almanac/internal/words/fault"
)

func TestTransactPublishesEachMessageIDOnce(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		m.create(t, wire.CreateTopic{Name: "other", Partitions: 1})
		event := func(id, payload string, replace bool) timeline.NewEvent {
			return timeline.NewEvent{MessageID: id, Payload: []byte(payload), Replace: replace}
		}
		acts := []events.Act{
			{Topic: "t", Publish: []timeline.NewEvent{event("a", "first", false), event("a", "duplicate", false), event("b", "old", false)}},
			{Topic: "t", Publish: []timeline.NewEvent{event("b", "new", true), event("", "unnamed", false), event("", "unnamed", false)}},
			{Topic: "other", Publish: []timeline.NewEvent{event("a", "elsewhere", false)}},
		}
		err := m.events.Transact(t.Context(), base.RequestID{Client: 1, Number: 1}, acts, func(items []timeline.Item) error {
			var payloads []string
			for _, item := range items {
				payloads = append(payloads, string(item.Publish.Payload))
			}
			if got := strings.Join(payloads, " "); got != "first new unnamed unnamed elsewhere" {
				t.Errorf("the transaction publishes: %s", got)
			}
			if err := timeline.ValidateItems(items); err != nil {
				return err
			}
			return &fault.Error{Kind: fault.ItemRefused, Item: &fault.Item{Index: uint32(len(items) - 1)}}
		})
		if f := fault.As(err); f.Item == nil || f.Item.Index != 6 {
			t.Errorf("the rejection of the last event is %v, %+v", f, f.Item)
		}
	})
}
