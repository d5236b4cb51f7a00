package events_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// list returns all that a list calls found with, and how many pieces it came in.
func (m *member) list(t *testing.T, l timeline.List) (all []timeline.Listed, pieces int) {
	t.Helper()
	err := m.events.List(t.Context(), "t", nil, events.Mark{}, l, func(found []timeline.Listed, _ events.Mark) error {
		all, pieces = append(all, found...), pieces+1
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return all, pieces
}

// Every node lists the events of all partitions in the order of their due times, with or without a
// replica, and as soon as they are published.
func TestListAndFind(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 5}).Topic
		batch := make([]timeline.NewEvent, 2500)
		for i := range batch {
			batch[i] = timeline.NewEvent{
				MessageID: fmt.Sprint("m", i), OrderingKey: []byte{byte(i)}, DelayMS: 1_000_000 + int64(i*7919%2500),
			}
		}
		if err := failed(w.at(2).events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
			t.Fatal(err)
		}
		for id := range base.NodeID(4) {
			m := w.at(id + 1)
			all, pieces := m.list(t, timeline.List{Filter: timeline.Filter{States: timeline.Pending}})
			inOrder := slices.IsSortedFunc(all, func(a, b timeline.Listed) int { return a.Place().Compare(b.Place()) })
			if len(all) != 2500 || !inOrder || pieces < 2 {
				t.Errorf("node %d lists %d events in %d pieces, in order: %v", id+1, len(all), pieces, inOrder)
			}
			if some, _ := m.list(t, timeline.List{
				Filter: timeline.Filter{States: timeline.Pending, IDPrefix: "m24"}, Events: 7,
			}); len(some) != 7 || some[0].MessageID[:3] != "m24" {
				t.Errorf("node %d lists %+v", id+1, some)
			}
			f, err := m.events.Find(t.Context(), "t",
				&events.Ref{Ref: timeline.Ref{MessageID: "m77"}, OrderingKey: []byte{77}})
			if err != nil || f == nil || f.MessageID != "m77" {
				t.Errorf("node %d finds %+v, %v", id+1, f, err)
			}
			if f, err = m.events.Find(t.Context(), "t",
				&events.Ref{Ref: timeline.Ref{MessageID: "m77"}, OrderingKey: []byte{1}}); err != nil || f != nil {
				t.Errorf("node %d finds %+v, %v", id+1, f, err)
			}
		}
		stop := errors.New("enough")
		var mark events.Mark
		l := timeline.List{Filter: timeline.Filter{States: timeline.Pending}}
		err := w.at(1).events.List(t.Context(), "t", nil, mark, l, func(_ []timeline.Listed, next events.Mark) error {
			mark = next
			return stop
		})
		if err != stop || mark.Topic != topic.ID {
			t.Errorf("%+v, %v", mark, err)
		}
		mark.Topic++
		if err = w.at(1).events.List(t.Context(), "t", nil, mark, l, nil); fault.KindOf(err) != fault.Invalid {
			t.Error(err)
		}
		if _, err = w.at(1).events.Find(t.Context(), "t",
			&events.Ref{Partition: 5}); fault.KindOf(err) != fault.Invalid {
			t.Error(err)
		}
	})
}

// Events in any partition can be moved, counted and cancelled through any node.
func TestMoveCountAndCancelThroughAnyNode(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 5})
		batch := make([]timeline.NewEvent, 2500)
		for i := range batch {
			batch[i] = timeline.NewEvent{MessageID: fmt.Sprint("m", i), DelayMS: 3_600_000}
		}
		if err := failed(w.at(2).events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
			t.Fatal(err)
		}
		count := func(want uint64) {
			t.Helper()
			for id := range base.NodeID(4) {
				steps, err := w.at(id+1).events.Count(t.Context(), "t",
					&timeline.Count{Filter: timeline.Filter{States: timeline.Pending}})
				if err != nil || len(steps) != 1 || steps[0].Events != want {
					t.Errorf("node %d counts %+v, %v; want %d", id+1, steps, err, want)
				}
			}
		}
		count(2500)
		id := func(s string) events.Ref { return events.Ref{Ref: timeline.Ref{MessageID: s}} }
		changes, err := w.at(4).events.Cancel(t.Context(), base.RequestID{}, "t",
			[]events.Ref{id("m1"), id("m2"), id("none"), id("m3"), id("m1")})
		var results []timeline.ChangeResult
		for _, c := range changes {
			results = append(results, c.Result)
		}
		if want := []timeline.ChangeResult{
			timeline.ResultCancelled, timeline.ResultCancelled, timeline.ResultNotFound, timeline.ResultCancelled,
			timeline.ResultAlreadyCancelled,
		}; err != nil || !slices.Equal(results, want) {
			t.Errorf("answered %v, %v", results, err)
		}
		count(2497)
		ref := id("m4")
		if c, err := w.at(3).events.Move(t.Context(), base.RequestID{}, "t", &ref,
			timeline.Move{DelayMS: 9}); err != nil || c.Result != timeline.ResultMoved {
			t.Errorf("%+v, %v", c, err)
		}
		var total events.Cancels
		var pieces int
		err = w.at(4).events.CancelWhere(t.Context(), "t", events.Mark{}, timeline.Filter{
			States: timeline.Pending, IDPrefix: "m",
		}, false, func(n events.Cancels, _ events.Mark) error {
			total.Cancelled += n.Cancelled
			total.Withdrawn += n.Withdrawn
			pieces++
			return nil
		})
		// the one that was moved may be due
		if n := total.Cancelled + total.Withdrawn; err != nil || n != 2497 && n != 2496 || pieces < 2 {
			t.Errorf("cancelled %+v in %d pieces, %v", total, pieces, err)
		}
		steps, err := w.at(1).events.Count(t.Context(), "t",
			&timeline.Count{Filter: timeline.Filter{States: timeline.Pending}})
		if err != nil || len(steps) != 0 {
			t.Errorf("%+v are left, %v", steps, err)
		}
	})
}

// A read of events does not wait for a leader whose machine is frozen.
func TestEventReadsDoNotWaitForFrozenLeader(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
		w.well()
		if err := w.at(1).publish(t.Context(), "t", "p"); err != nil {
			t.Fatal(err)
		}
		rt, ok := w.at(1).router.CachedRoute(keys.Partition(base.PartitionID{Topic: topic.ID}))
		if !ok {
			t.Fatal("the route is not known")
		}
		leader := w.leader(rt.Desc.Range)
		other := w.at(leader%3 + 1)
		list := timeline.List{Filter: timeline.Filter{States: timeline.Due}}
		if all, _ := other.list(t, list); len(all) != 1 {
			t.Fatalf("listed %+v", all)
		}
		w.freeze(leader)
		for began := time.Now(); ; {
			err := other.events.List(t.Context(), "t", nil, events.Mark{}, list,
				func(all []timeline.Listed, _ events.Mark) error {
					if len(all) != 1 {
						t.Errorf("listed %+v", all)
					}
					return nil
				})
			if err == nil {
				return
			}
			// votes may be split again and again
			if fault.KindOf(err) != fault.Deadline || time.Since(began) > 20*time.Second {
				t.Fatal(err)
			}
		}
	})
}
