package events_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const searchedPartitions = 12

func bare(id string) events.Ref { return events.Ref{Ref: timeline.Ref{MessageID: id}, Search: true} }

func later(id, key string) timeline.NewEvent {
	return timeline.NewEvent{MessageID: id, OrderingKey: []byte(key), DelayMS: time.Hour.Milliseconds()}
}

func (m *member) wantCancel(t *testing.T, ref events.Ref, want timeline.ChangeResult) {
	t.Helper()
	changes, err := m.events.Cancel(t.Context(), base.RequestID{}, "t", []events.Ref{ref})
	if err != nil || changes[0].Result != want {
		t.Errorf("the cancel of %q has the result %+v, %v; want %d", ref.MessageID, changes, err, want)
	}
}

// The fourth and fifth node lack some replicas, so their searches cross the network.
func TestSearchFindsManyIDsFromEveryNode(t *testing.T) {
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: searchedPartitions})
		for node := range base.NodeID(5) {
			var list []timeline.NewEvent
			var refs []events.Ref
			for i := range 150 {
				id := fmt.Sprint(node, "-", i)
				list = append(list, later(id, strings.Repeat("k", i%20)))
				refs = append(refs, bare(id))
			}
			m := w.at(node + 1)
			m.publishAll(t, list...)
			changes, err := m.events.Cancel(t.Context(), base.RequestID{}, "t", refs)
			must(err)
			for i, c := range changes {
				if c.Result != timeline.ResultCancelled {
					t.Errorf("the cancel of %q has the result %d", refs[i].MessageID, c.Result)
				}
			}
			m.wantCancel(t, bare("missing"), timeline.ResultNotFound)
		}
	})
}

func TestSearchRefusesWhileARangeIsUnreachable(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		// A chain would keep serving reads without its replication.
		created, err := m.events.CreateTopic(t.Context(),
			wire.CreateTopic{Name: "t", Partitions: searchedPartitions, Protocol: base.ProtocolRaft})
		must(err)
		topic := created.Topic
		rangeOf := func(id, key string) base.RangeID {
			p := events.PartitionOf(new(later(id, key)), searchedPartitions, 0)
			ctx, cancel := m.router.WithTimeout(t.Context())
			defer cancel()
			route, err := m.router.Lookup(ctx, keys.Partition(base.PartitionID{Topic: topic.ID, Partition: p}))
			must(err)
			return route.Desc.Range
		}
		// All jobs are in the range of the ID "a", and another range loses its quorum.
		var names []string
		var lost base.RangeID
		for i := range 100 {
			name := fmt.Sprint(i)
			if r := rangeOf(name, ""); r == rangeOf("a", "") {
				names = append(names, name)
			} else {
				lost = r
			}
		}
		keyless, key := names[0], names[1]
		m.publishAll(t, later("a", key), later(keyless, ""))
		w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
			return m.Replication != nil && m.Replication.Range == lost
		})
		<-time.After(15 * time.Second)

		m.wantCancel(t, bare(keyless), timeline.ResultCancelled)
		_, err = m.events.Cancel(t.Context(), base.RequestID{}, "t", []events.Ref{bare("a")})
		if err == nil || !strings.Contains(err.Error(), "cannot search all partitions") {
			t.Errorf("the search ends with %v", err)
		}
		ops := []events.Op{{Topic: "t", Cancel: []events.Ref{bare("a")}, IfUnfinished: true}}
		err = m.events.WithTxnItems(t.Context(), base.RequestID{}, ops, func([]timeline.Item) error {
			t.Error("the transaction commits")
			return nil
		})
		if kind := fault.KindOf(err); kind != fault.Unavailable && kind != fault.Deadline {
			t.Errorf("the transaction ends with %v", err)
		}
		exact := events.Ref{Ref: timeline.Ref{MessageID: "a"}, OrderingKey: []byte(key), Search: true}
		m.wantCancel(t, exact, timeline.ResultCancelled)
	})
}

func TestTransactKeepsJobsWithOneIDApart(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		publish := func(key, task string) events.Op {
			e := later("a", key)
			e.Headers = []timeline.Header{{Name: "task", Value: []byte(task)}}
			return events.Op{Topic: "t", Publish: []timeline.NewEvent{e}}
		}
		cancel := func(key string) events.Op {
			ref := bare("a")
			ref.OrderingKey = []byte(key)
			return events.Op{Topic: "t", Cancel: []events.Ref{ref}, IfUnfinished: true}
		}
		for i, c := range []struct {
			ops   []events.Op
			items int
			want  fault.Kind
		}{
			{[]events.Op{publish("k", "x"), publish("l", "y"), publish("k", "x")}, 2, 0},
			{[]events.Op{cancel("k"), cancel("l"), cancel("k")}, 2, 0},
			{[]events.Op{cancel("k"), publish("k", "x"), publish("k", "x")}, 2, 0},
			{[]events.Op{cancel("k"), publish("k", "x"), cancel("k")}, 3, fault.Invalid},
			{[]events.Op{publish("k", "x"), cancel("k"), publish("k", "x")}, 3, fault.Invalid},
			{[]events.Op{publish("k", "x"), cancel("")}, 2, fault.Invalid},
			{[]events.Op{publish("k", "x"), publish("k", "y")}, 0, fault.ItemRefused},
		} {
			count := 0
			err := m.events.WithTxnItems(t.Context(), base.RequestID{}, c.ops, func(items []timeline.Item) error {
				count = len(items)
				return timeline.ValidateItems(items, timeline.KeyedIDLevel)
			})
			if count != c.items || fault.KindOf(err) != c.want {
				t.Errorf("case %d has %d items, and ends with %v", i, count, err)
			}
		}
	})
}
