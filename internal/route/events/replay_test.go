package events_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// replay returns the ids of the events that a replay gives, and when each came after its begin.
func (m *member) replay(t *testing.T, from events.Mark, r events.Replay) (ids []string, at []time.Duration) {
	t.Helper()
	began := time.Now()
	err := m.events.Replay(t.Context(), "t", from, r, func(found []timeline.Listed, _ events.Mark) error {
		for _, e := range found {
			ids, at = append(ids, e.MessageID), append(at, time.Since(began))
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return ids, at
}

// A replay returns the due events of all partitions, but no pending or cancelled ones. It can
// reproduce their original timing, and can resume where it stopped.
func TestReplay(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 5})
		var batch []timeline.NewEvent
		for i := range 6 {
			batch = append(batch, timeline.NewEvent{MessageID: fmt.Sprint("m", i), DelayMS: int64(i+1) * 1000})
		}
		batch = append(batch, timeline.NewEvent{MessageID: "later", DelayMS: 3_600_000})
		if err := failed(w.at(2).events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
			t.Fatal(err)
		}
		<-time.After(10 * time.Second)
		if _, err := w.at(1).events.Cancel(t.Context(), base.RequestID{}, "t",
			[]events.Ref{{Ref: timeline.Ref{MessageID: "m2"}}}); err != nil {
			t.Fatal(err)
		}
		m := w.at(4)
		ids, at := m.replay(t, events.Mark{}, events.Replay{Speed: 2})
		if want := []string{"m0", "m1", "m3", "m4", "m5"}; !slices.Equal(ids, want) {
			t.Fatalf("replayed %v, want %v", ids, want)
		}
		for i, after := range []time.Duration{0, 500, 1500, 2000, 2500} {
			if d := at[i] - at[0] - after*time.Millisecond; d.Abs() > 10*time.Millisecond {
				t.Errorf("%s came %v after the first", ids[i], at[i]-at[0])
			}
		}
		if ids, _ = m.replay(t, events.Mark{}, events.Replay{Count: 2}); !slices.Equal(ids, []string{"m0", "m1"}) {
			t.Errorf("two are %v", ids)
		}

		stop := errors.New("enough")
		var mark events.Mark
		err := m.events.Replay(t.Context(), "t", mark, events.Replay{Speed: 2},
			func(_ []timeline.Listed, next events.Mark) error { mark = next; return stop })
		if err != stop {
			t.Fatal(err)
		}
		if err := failed(m.events.Publish(t.Context(),
			events.Batch{Topic: "t", Events: []timeline.NewEvent{{MessageID: "new"}}})); err != nil {
			t.Fatal(err)
		}
		if ids, _ = m.replay(t, mark, events.Replay{}); !slices.Equal(ids, []string{"m1", "m3", "m4", "m5"}) {
			t.Errorf("the rest is %v", ids)
		}

		found, err := m.events.Find(t.Context(), "t", &events.Ref{Ref: timeline.Ref{MessageID: "m4"}})
		if err != nil {
			t.Fatal(err)
		}
		p := found.Partition
		from := events.Mark{Place: timeline.Place{DueMS: found.Position.DueMS, Partition: p, Seq: found.Position.Seq}}
		if ids, _ = m.replay(t, from, events.Replay{Partition: &p}); len(ids) == 0 || ids[0] != "m4" {
			t.Errorf("from the position of m4: %v", ids)
		}
		none := base.Partition(5)
		if err := m.events.Replay(t.Context(), "t", events.Mark{}, events.Replay{Partition: &none},
			nil); fault.KindOf(err) != fault.Invalid {
			t.Error(err)
		}
	})
}

// Replayed events enter a group's retry list as fast as its members free up space. If they free
// none, the replay fails.
func TestReplayIntoAGroup(t *testing.T) {
	inWorld(t, 3, 7, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 2})
		m := w.at(2)
		groups := events.Groups{Gateway: m.events}
		as := earliest
		as.Policy = timeline.Policy{RetryLimit: 3}
		group, err := groups.Create(t.Context(), "t", "g", as)
		if err != nil {
			t.Fatal(err)
		}
		var batch []timeline.NewEvent
		for i := range 20 {
			batch = append(batch, timeline.NewEvent{MessageID: fmt.Sprint("m", i)})
		}
		if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
			t.Fatal(err)
		}
		sub, err := m.events.Subscribe(t.Context(), "t", "g", as, anyone)
		if err != nil {
			t.Fatal(err)
		}
		defer sub.Close()
		ackNext := func(n int, replayed bool) {
			t.Helper()
			for n > 0 {
				got := take(t, sub, 1)
				for _, d := range got {
					if d.Replayed != replayed {
						t.Errorf("%+v came, replayed: %v", d, replayed)
					}
				}
				settle(t, m, group.ID, got, ackIt, timeline.Done)
				n -= len(got)
			}
		}
		ackNext(20, false)

		ended := make(chan error, 1)
		replay := func(r events.Replay) (done uint64) {
			ended <- groups.Replay(t.Context(), "t", "g", events.Mark{}, r, 0, func(so, _ uint64, _ events.Mark) error {
				done = so
				return nil
			})
			return done
		}
		go replay(events.Replay{})
		ackNext(20, true)
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
		if done := replay(events.Replay{Filter: timeline.Filter{IDPrefix: "m7"}}); done != 1 || <-ended != nil {
			t.Errorf("replayed %d events", done)
		}
		ackNext(1, true)

		sub.Close()
		began := time.Now()
		replay(events.Replay{})
		if err := <-ended; fault.KindOf(err) != fault.Busy || time.Since(began) > 15*time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
		if err := groups.Replay(t.Context(), "t", "none", events.Mark{}, events.Replay{}, 0,
			nil); fault.KindOf(err) != fault.NotFound {
			t.Error(err)
		}
	})
}
