package events_test

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func validateItems(items []timeline.Item) error {
	return timeline.ValidateItems(items, timeline.KeyedIDLevel)
}

func TestTransactPublishesEachMessageIDOnce(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		m.create(t, wire.CreateTopic{Name: "other", Partitions: 1})
		event := func(id, payload string, replace bool) timeline.NewEvent {
			return timeline.NewEvent{MessageID: id, Payload: []byte(payload), Replace: replace, DelayMS: 1000}
		}
		ops := []events.Op{
			{Topic: "t", Publish: []timeline.NewEvent{
				event("a", "first", false), event("a", "duplicate", false), event("b", "old", false),
			}},
			{Topic: "t", Publish: []timeline.NewEvent{
				event("b", "new", true), event("", "unnamed", false), event("", "unnamed", false),
			}},
			{Topic: "other", Publish: []timeline.NewEvent{event("a", "elsewhere", false)}},
		}
		err := m.events.WithTxnItems(t.Context(), base.RequestID{Client: 1, Number: 1}, ops,
			func(items []timeline.Item) error {
				var payloads []string
				for _, item := range items {
					payloads = append(payloads, string(item.Publish.Payload))
				}
				if got := strings.Join(payloads, " "); got != "first new unnamed unnamed elsewhere" {
					t.Errorf("the transaction publishes: %s", got)
				}
				if err := validateItems(items); err != nil {
					return err
				}
				return &fault.Error{Kind: fault.ItemRefused, Item: &fault.Item{Index: uint32(len(items) - 1)}}
			})
		if f := fault.As(err); f.Item == nil || f.Item.Index != 6 {
			t.Errorf("the rejection of the last event is %v, %+v", f, f.Item)
		}
	})
}

func TestTransactCancelsEachMessageIDOnce(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		cancel := events.Op{Topic: "t", Cancel: []events.Ref{{Ref: timeline.Ref{MessageID: "a"}}}, IfPending: true}
		if err := m.events.WithTxnItems(t.Context(), base.RequestID{Client: 1, Number: 1}, []events.Op{cancel, cancel},
			validateItems); err != nil {
			t.Error(err)
		}
	})
}

func TestTransactReportsPublishThatCanNeverFitQuota(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1, Limits: base.TopicPolicy{QuotaBytes: 1000}})
		for size, want := range map[int]fault.Kind{400: fault.QuotaExceeded, 600: fault.TooLarge} {
			e := timeline.NewEvent{Payload: make([]byte, size)}
			ops := []events.Op{{Topic: "t", Publish: []timeline.NewEvent{e, e}}}
			err := m.events.WithTxnItems(t.Context(), base.RequestID{Client: 1, Number: 1}, ops,
				func([]timeline.Item) error {
					return &fault.Error{
						Kind: fault.ItemRefused, Item: &fault.Item{Index: 1, Reason: fault.QuotaExceeded},
					}
				})
			if f := fault.As(err); f.Item == nil || f.Item.Reason != want {
				t.Errorf("two events of %d bytes: %v, %+v", size, f, f.Item)
			}
		}
	})
}

// A plain publish delivers both events in this case, so a transaction must not drop one.
func TestTransactRejectsSameMessageIDThatIsNoDuplicate(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1, Limits: base.TopicPolicy{DedupWindowMS: base.WhilePending}})
		ops := []events.Op{{Topic: "t", Publish: []timeline.NewEvent{{MessageID: "a"}, {MessageID: "a"}}}}
		err := m.events.WithTxnItems(t.Context(), base.RequestID{Client: 1, Number: 1}, ops, validateItems)
		if fault.KindOf(err) != fault.Invalid {
			t.Errorf("got %v", err)
		}
	})
}
