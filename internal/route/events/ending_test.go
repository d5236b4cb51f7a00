package events_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

var errEndless = errors.New("it goes on with what came after it began")

// Every delivered event is dead-lettered immediately. A redrive still delivers each dead letter
// only once, and a purge deletes the dead letters that existed when it started.
func TestRedriveAndPurgeIgnoreLaterDeadLetters(t *testing.T) {
	inWorld(t, 3, 7, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		m := w.at(2)
		groups, letters := events.Groups{Gateway: m.events}, &events.DeadLetterSelection{Topic: "t", Group: "g"}
		sub, err := m.events.Subscribe(t.Context(), "t", "g", earliest, anyone)
		if err != nil {
			t.Fatal(err)
		}
		defer sub.Close()
		died := make(chan struct{}, 100)
		go func() {
			sub.Grant(1000)
			for {
				list, err := sub.Next(t.Context())
				if err != nil {
					return
				}
				for i := range list {
					b := timeline.SettleBatch{Partition: list[i].Partition, Group: sub.Group().ID,
						Generation: list[i].Generation, Failures: []timeline.Failure{
							{Position: list[i].Event.Position, Kind: timeline.FailureGiveUp, Attempt: list[i].Attempt},
						}}
					if _, err := m.events.Settle(t.Context(), []timeline.SettleBatch{b}); err == nil {
						died <- struct{}{}
					}
				}
				sub.Taken(len(list))
			}
		}()
		publish := func() {
			// so that each letter has a page to itself
			large := []timeline.NewEvent{{Payload: make([]byte, timeline.MaxPageBytes/2+1)}}
			if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: large})); err != nil {
				t.Error(err)
			}
		}
		await := func() {
			select {
			case <-died:
			case <-time.After(20 * time.Second):
				t.Error("no event died")
			}
		}
		const n = 3
		for range n {
			publish()
			await()
		}
		progress := func(meanwhile func()) func(uint64) error {
			return func(done uint64) error {
				if done > n {
					return errEndless
				}
				meanwhile()
				await()
				return nil
			}
		}
		if err := groups.Redrive(t.Context(), letters, 0, progress(func() {})); err != nil {
			t.Errorf("redrive: %v", err)
		}
		if err := groups.Purge(t.Context(), letters, progress(publish)); err != nil {
			t.Errorf("purge: %v", err)
		}
		if _, parts, err := groups.Describe(t.Context(), "t", "g"); err != nil || parts[0].Group.Dead != n {
			t.Errorf("after the purge there are %+v, %v", parts, err)
		}
	})
}

// A cancel by filter cancels the events that were published before it started, and not those
// published while it runs.
func TestCancelWhereIgnoresLaterEvents(t *testing.T) {
	inWorld(t, 3, 7, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		m := w.at(2)
		publish := func(ids ...string) {
			t.Helper()
			batch := make([]timeline.NewEvent, len(ids))
			for i := range batch {
				batch[i] = timeline.NewEvent{MessageID: ids[i], DelayMS: 3_600_000}
			}
			if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
				t.Fatal(err)
			}
		}
		ids := make([]string, timeline.MaxPageEvents+1)
		for i := range ids {
			ids[i] = fmt.Sprint("m", i)
		}
		publish(ids...)
		last := &events.Ref{Ref: timeline.Ref{MessageID: ids[len(ids)-1]}}
		sum, pieces := uint64(0), 0
		err := m.events.CancelWhere(t.Context(), "t", events.Mark{}, timeline.Filter{States: timeline.Pending}, false,
			func(n events.Cancels, _ events.Mark) error {
				if sum, pieces = sum+n.Cancelled, pieces+1; pieces == 1 {
					publish("new")
					_, err := m.events.Move(t.Context(), base.RequestID{}, "t", last, timeline.Move{DelayMS: 7_200_000})
					return err
				}
				return nil
			})
		if err != nil || sum != uint64(len(ids)) || pieces < 2 {
			t.Errorf("%d events were cancelled in %d pieces, %v; want %d", sum, pieces, err, len(ids))
		}
		left, err := m.events.Find(context.WithoutCancel(t.Context()), "t",
			&events.Ref{Ref: timeline.Ref{MessageID: "new"}})
		if left == nil || err != nil {
			t.Errorf("the event that came meanwhile is %v, %v", left, fault.KindOf(err))
		}
	})
}
