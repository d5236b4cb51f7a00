package events_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// take returns the next n deliveries of a subscription.
func take(t *testing.T, sub *subscription.Subscription, n int) (got []wire.Delivery) {
	t.Helper()
	sub.Grant(10 * n) // shared by the ranges, which do not have the same number of events
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	for len(got) < n {
		some, err := sub.Next(ctx)
		if err != nil {
			t.Fatalf("after %d of %d deliveries: %v", len(got), n, err)
		}
		got = append(got, some...)
	}
	sub.Taken(n)
	return got
}

// settle answers deliveries of a group in the way that f says.
func settle(
	t *testing.T, m *member, g base.GroupID, list []wire.Delivery, f func(*timeline.SettleBatch, *wire.Delivery),
	want timeline.Outcome,
) {
	t.Helper()
	for i := range list {
		b := timeline.SettleBatch{Partition: list[i].Partition, Group: g, Generation: list[i].Generation}
		f(&b, &list[i])
		if out, err := m.events.Settle(t.Context(), []timeline.SettleBatch{b}); err != nil || out[0] != want {
			t.Fatalf("%v is settled as %v, %v; want %d", list[i].Event.Position, out, err, want)
		}
	}
}

func ackIt(b *timeline.SettleBatch, d *wire.Delivery) { b.Acks = append(b.Acks, d.Event.Position) }

func refuse(b *timeline.SettleBatch, d *wire.Delivery) {
	b.Failures = append(b.Failures,
		timeline.Failure{Position: d.Event.Position, Kind: timeline.FailureNack, Attempt: d.Attempt, Error: "no"})
}

// The lifecycle of a group over all ranges of a topic: its events fail, are dead-lettered, are
// redriven, and are delivered again after a reset. Acks of deliveries from before the reset are
// rejected. Its members are notified when it is deleted, and it can then be recreated.
func TestGroupLifecycle(t *testing.T) {
	inWorld(t, 3, 7, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 3}).Topic
		w.well()
		m := w.at(2)
		groups := events.Groups{Gateway: m.events}
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		must(failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: many("e")})))
		as := earliest
		as.Policy = timeline.Policy{MaxAttempts: 2, BackoffMS: 10}
		group, err := groups.Create(t.Context(), "t", "g", as)
		must(err)
		if _, err := groups.Create(t.Context(), "t", "g", as); fault.KindOf(err) != fault.AlreadyExists {
			t.Fatalf("made again: %v", err)
		}
		other := events.NewGroup{Start: as.Start, Policy: timeline.Policy{MaxAttempts: 3}}
		if _, err := m.events.Subscribe(t.Context(), "t", "g", other, anyone); fault.KindOf(err) != fault.Invalid {
			t.Fatalf("joined with another policy: %v", err)
		}
		sub, err := m.events.Subscribe(t.Context(), "t", "g", earliest, anyone)
		must(err)
		defer sub.Close()

		n := len(many("e"))
		settle(t, m, group.ID, take(t, sub, n), refuse, timeline.Retrying)
		again := take(t, sub, n)
		settle(t, m, group.ID, again, refuse, timeline.Dead)
		sums := func() (lag, dead uint64) {
			_, parts, err := groups.Describe(t.Context(), "t", "g")
			must(err)
			if len(parts) != int(topic.Partitions) {
				t.Fatalf("described %+v", parts)
			}
			for _, p := range parts {
				lag, dead = lag+p.Lag, dead+p.Group.Dead
			}
			return lag, dead
		}
		if lag, dead := sums(); lag != 0 || dead != uint64(n) {
			t.Fatalf("%d events behind, %d dead letters of %d", lag, dead, n)
		}

		letters, done := &events.DeadLetterSelection{Topic: "t", Group: "g"}, uint64(0)
		progress := func(so uint64) error { done = so; return nil }
		must(groups.Purge(t.Context(), &events.DeadLetterSelection{Topic: "t", Group: "g", Error: new("another error")},
			progress))
		if _, dead := sums(); done != 0 || dead != uint64(n) {
			t.Fatalf("%d letters with other errors were purged, and %d are left", done, dead)
		}
		must(groups.Redrive(t.Context(), letters, 0, progress))
		redriven := take(t, sub, n)
		if done != uint64(n) || redriven[0].Attempt != 1 {
			t.Fatalf("%d events of %d came back, the first for the %d. time", done, n, redriven[0].Attempt)
		}
		_, parts, err := groups.Describe(t.Context(), "t", "g")
		must(err)
		inFlight := 0
		for _, p := range parts {
			if inFlight += int(p.Dispatch.InFlight); p.Dispatch.Members != 1 {
				t.Fatalf("one member subscribes: %+v", p)
			}
		}
		if inFlight != n {
			t.Fatalf("%d events of %d are in flight", inFlight, n)
		}
		held := func() []wire.Flight {
			t.Helper()
			found, err := m.events.Find(t.Context(), "t", &events.Ref{Ref: timeline.Ref{MessageID: "e0"}})
			must(err)
			return found.Flights
		}
		if f := held(); len(f) != 1 || f[0].Group != group.ID || f[0].SinceMS == 0 {
			t.Fatalf("a member has the event, but it is in flight as %+v", f)
		}
		settle(t, m, group.ID, redriven, ackIt, timeline.Done)
		if f := held(); len(f) != 0 {
			t.Fatalf("an acked event is in flight as %+v", f)
		}

		for _, dry := range []bool{true, false} {
			effects, err := groups.Reset(t.Context(), "t", "g", nil, earliest.Start, events.ResetOptions{DryRun: dry})
			must(err)
			again := uint64(0)
			for _, e := range effects {
				again += e.Again
			}
			if len(effects) != 3 || again != uint64(n) {
				t.Fatalf("a reset does %+v", effects)
			}
		}
		settle(t, m, group.ID, redriven[:1], ackIt, timeline.Expired)
		if got := take(t, sub, n); slices.ContainsFunc(got, func(d wire.Delivery) bool { return d.Generation != 1 }) {
			t.Fatalf("after the reset came %+v", got)
		}

		pause := func(on bool) {
			t.Helper()
			_, err := groups.Alter(t.Context(), "t", "g", func(g *catalogue.Group) error {
				g.Policy.Paused = on
				return nil
			})
			must(err)
			for want := map[bool]wire.Pause{true: wire.Paused}[on]; sub.Pause() != want; {
				if list, err := sub.Next(t.Context()); err != nil || len(list) > 0 {
					t.Fatalf("a paused group gets %v, %v", list, err)
				}
			}
		}
		pause(true)
		pause(false)

		must(groups.Delete(t.Context(), "t", "g"))
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		if _, err := sub.Next(ctx); fault.KindOf(err) != fault.NotFound {
			t.Fatalf("a member of the deleted group hears %v", err)
		}
		rejoined, err := m.events.Subscribe(t.Context(), "t", "g", earliest, anyone)
		must(err)
		defer rejoined.Close()
		if rejoined.Group().ID == group.ID {
			t.Fatal("the new group has the id of the deleted one")
		}
		take(t, rejoined, n)
	})
}
