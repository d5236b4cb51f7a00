package events_test

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
)

// On a node that is partitioned from the others, an asynchronous call completes within its own
// timeout, whatever else is in flight. A call that cannot meet its timeout is not started.
func TestAsyncCallsRespondWithinTimeoutWhenPartitioned(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		w.well()
		m := w.at(1)
		span := base.PointSpan(keys.User(base.DefaultKeyspace, []byte("k")))
		if _, err := m.router.Read(t.Context(),
			wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: span}}}); err != nil {
			t.Fatal(err)
		}
		if err := m.publish(t.Context(), "t", "known"); err != nil {
			t.Fatal(err)
		}
		w.freeze(2)
		w.freeze(3)
		open := 0
		ended := make(chan struct{}, 100)
		begin := func(what string, timeout time.Duration, call func(done func(error)) bool) bool {
			start := time.Now()
			if !call(func(err error) {
				took := time.Since(start)
				if kind := fault.KindOf(err); took > timeout || kind != fault.Deadline && kind != fault.UnknownOutcome {
					t.Errorf("a %s with %v was answered after %v: %v", what, timeout, took, err)
				}
				ended <- struct{}{}
			}) {
				return false
			}
			open++
			return true
		}
		for _, timeout := range []time.Duration{
			5 * time.Second, time.Second, 2 * time.Second, 2700 * time.Millisecond, 3 * time.Second, 4 * time.Second,
		} {
			begun := begin("read", timeout, func(done func(error)) bool {
				return m.router.BeginRead(t.Context(), timeout, wire.ReadRequest{
					Newest: true, Reads: []wire.Read{{Span: span}},
				}, func(_ wire.ReadReply, err error) { done(err) })
			})
			if !begun && timeout >= 3*time.Second {
				t.Errorf("a read with %v was not begun", timeout)
			}
			if !begin("publish", timeout, func(done func(error)) bool {
				return m.events.BeginPublish(t.Context(), timeout, events.Batch{Topic: "t", Events: event("new")},
					func(got []events.Published, err error) {
						if err == nil {
							err = got[0].Err
						}
						done(err)
					})
			}) {
				t.Errorf("a publish with %v was not begun", timeout)
			}
			<-time.After(time.Millisecond)
		}
		for range open {
			<-ended
		}
	})
}
