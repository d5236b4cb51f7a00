package events_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A transaction uses the same partitions as the non-transactional calls, in every attempt, and also
// after its topic was deleted and recreated.
func TestTransact(t *testing.T) {
	inWorld(t, 2, 1, func(t *testing.T, w *world) {
		w.well()
		one, two := w.at(1), w.at(2)
		old := one.create(t, wire.CreateTopic{Name: "t", Partitions: 7}).Topic
		group, err := events.Groups{Gateway: one.events}.Create(t.Context(), "t", "g",
			events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}})
		if err != nil {
			t.Fatal(err)
		}
		published := []timeline.NewEvent{{MessageID: "a"}, {OrderingKey: []byte("k")}, {}, {}}
		plain, err := one.events.Publish(t.Context(), events.Batch{Topic: "t", Events: published[:2]})
		if err != nil {
			t.Fatal(err)
		}
		ops := []events.Op{
			{Topic: "t", Publish: published},
			{Topic: "t", Cancel: []events.Ref{{Ref: timeline.Ref{MessageID: "b"}, OrderingKey: []byte("k")}}},
			{Topic: "t", Move: &events.Ref{Ref: timeline.Ref{Position: base.Position{DueMS: 5}}, Partition: 3},
				To: timeline.Move{DelayMS: 9}},
			{Topic: "t", Group: "g", Ack: []events.Acked{{Partition: 6, Ack: timeline.Ack{Attempt: 4}}}},
		}
		by := base.RequestID{Client: 1, Number: 99}
		var first []timeline.Item
		for _, m := range []*member{one, two} {
			if err := m.events.WithTxnItems(t.Context(), by, ops, func(items []timeline.Item) error {
				if first == nil {
					first = items
				}
				for i, item := range items {
					if item.Partition != first[i].Partition || item.Partition.Topic != old.ID {
						t.Errorf("item %d goes to %v, and at first to %v", i, item.Partition, first[i].Partition)
					}
				}
				return nil
			}); err != nil {
				t.Fatal(err)
			}
		}
		if len(first) != 7 || first[0].Partition.Partition != plain[0].Partition ||
			first[1].Partition.Partition != plain[1].Partition || first[2].Partition != first[3].Partition ||
			first[4].Partition != first[1].Partition || first[5].Partition.Partition != 3 ||
			first[5].Move.DelayMS != 9 ||
			first[6].Partition.Partition != 6 || first[6].Ack.Group != group.ID || first[6].Ack.Attempt != 4 {
			t.Errorf("the items are %+v", first)
		}

		if err := two.events.DeleteTopic(t.Context(), "t"); err != nil {
			t.Fatal(err)
		}
		now, calls := two.create(t, wire.CreateTopic{Name: "t", Partitions: 2}).Topic, 0
		if err := one.events.WithTxnItems(t.Context(), by, ops[:1], func(items []timeline.Item) error {
			if calls++; items[0].Partition.Topic != now.ID {
				return fault.New(fault.NotFound, "the range is gone")
			}
			return nil
		}); err != nil || calls != 2 {
			t.Errorf("%v after %d calls", err, calls)
		}

		ack := events.Acked{Partition: 1}
		for name, x := range map[string]struct {
			want fault.Kind
			acts []events.Op
		}{
			"unknown topic": {fault.NotFound, []events.Op{{Topic: "none", Publish: published}}},
			"unknown group": {fault.NotFound, []events.Op{{Topic: "t", Group: "none", Ack: []events.Acked{ack}}}},
			"no such part":  {fault.Invalid, []events.Op{{Topic: "t", Move: &events.Ref{Partition: 2}}}},
		} {
			if err := two.events.WithTxnItems(t.Context(), by, x.acts, func([]timeline.Item) error {
				return nil
			}); fault.KindOf(err) != x.want {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}
