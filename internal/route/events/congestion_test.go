package events_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// behindSlowLink publishes events, and returns a function that joins a new group through a node
// that has 200 kB/s from their leader.
func behindSlowLink(
	t *testing.T, w *world, count, size int, who subscription.Identity,
) func() *subscription.Subscription {
	h := newHolding(t, w)
	for _, m := range h.holders {
		m.sub.Close()
	}
	for i := 0; count > 0; i++ {
		e := timeline.NewEvent{OrderingKey: fmt.Append(nil, i), Payload: make([]byte, size)}
		if events.PartitionOf(&e, holdingPartitions, 0) == 0 {
			batch := events.Batch{Topic: "t", Events: []timeline.NewEvent{e}}
			h.must(failed(w.at(1).events.Publish(t.Context(), batch)))
			count--
		}
	}
	w.mu.Lock()
	w.byteTimes = map[[2]base.NodeID]time.Duration{}
	for _, r := range h.desc.Replicas { // The leader may change.
		w.byteTimes[[2]base.NodeID{r.Node, h.gateway}] = 5 * time.Microsecond
	}
	w.mu.Unlock()
	m := w.at(h.gateway)
	gateway := events.New(events.Options{
		Router: m.router, Store: m.store, Peers: m.peers, Deliveries: admission.NewPool(1 << 30),
	})
	t.Cleanup(gateway.Close)
	as, groups := h.holders[0].as, 0
	as.Policy.AckDeadlineMS = time.Hour.Milliseconds() // No event arrives twice.
	return func() *subscription.Subscription {
		groups++
		sub, err := gateway.Subscribe(t.Context(), "t", fmt.Sprint("slow", groups), as, who)
		h.must(err)
		return sub
	}
}

// One event for each of twenty sessions would already be too much at a time.
func TestEventsCrossASlowLinkBetweenNodes(t *testing.T) {
	poller := subscription.Identity{Member: wire.Member{Kind: timeline.PollingMember}}
	for sessions, count := range map[int]int{1: 40, 20: 2} {
		inWorld(t, 7, 1, func(t *testing.T, w *world) {
			subscribe := behindSlowLink(t, w, count, 50_000, poller)
			subs := make([]*subscription.Subscription, sessions)
			for i := range subs {
				subs[i] = subscribe()
			}
			var members sync.WaitGroup
			for _, sub := range subs {
				members.Go(func() { wantEvents(t, sub, count+2*heldKeys) })
			}
			members.Wait()
		})
	}
}

func wantEvents(t *testing.T, sub *subscription.Subscription, left int) {
	defer sub.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	for left > 0 {
		got, err := pollOne(ctx, sub, subscription.Poll{Events: 100, Bytes: 1 << 20, Wait: time.Second})
		if ctx.Err() != nil {
			t.Errorf("%d events have not arrived: %v", left, err)
			return
		}
		left -= len(got)
	}
}

func TestMemberMovesIfAnEventCannotCrossALink(t *testing.T) {
	for _, kind := range []timeline.MemberKind{timeline.RoamingMember, timeline.PollingMember} {
		inWorld(t, 7, 1, func(t *testing.T, w *world) {
			var who subscription.Identity
			if who.Kind = kind; !who.Polls() {
				who.ID = 9
			}
			sub := behindSlowLink(t, w, 1, 1_000_000, who)()
			defer sub.Close()
			var err error
			for began := time.Now(); time.Since(began) < time.Minute; {
				if err = askForEvents(t, sub); err != nil && strings.Contains(err.Error(), "too slowly") {
					return
				}
			}
			t.Errorf("the member of kind %v was not told to move; its last error is %v", kind, err)
		})
	}
}

func askForEvents(t *testing.T, sub *subscription.Subscription) error {
	if sub.Member().Polls() {
		_, err := pollOne(t.Context(), sub, subscription.Poll{Events: 100, Bytes: 1 << 20, Wait: time.Second})
		return err
	}
	ctx, cancel := context.WithTimeout(t.Context(), membertime.Ping)
	defer cancel()
	sub.Grant(100)
	got, _ := sub.Next(ctx)
	sub.Taken(len(got))
	_, err := sub.Ping(true)
	return err
}

func TestPauseDoesNotThrottleALink(t *testing.T) {
	inWorld(t, 7, 1, func(t *testing.T, w *world) {
		h := newHolding(t, w)
		w.freeze(h.gateway)
		<-time.After(2 * membertime.LeaderSilence)
		w.thaw(h.gateway)
		<-time.After(15 * time.Second)
		for _, m := range h.holders {
			if m.sub.Throttled() {
				t.Errorf("%s is still throttled", m.group)
			}
			m.sub.Close()
		}
	})
}

func TestMemberLearnsThatOthersFillTheMemoryForDeliveries(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		const size = 1 << 20
		pool := admission.NewPool(size)
		pool.Take(size)
		g := events.New(events.Options{Router: m.router, Store: m.store, Peers: m.peers, Deliveries: pool})
		defer g.Close()
		must(failed(g.Publish(t.Context(), events.Batch{Topic: "t", Events: make([]timeline.NewEvent, 1)})))
		as := events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
		sub, err := g.Subscribe(t.Context(), "t", "g", as, subscription.Identity{})
		must(err)
		defer sub.Close()
		sub.Grant(1)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if _, err := sub.Next(ctx); err != nil || sub.Pause() != wire.MemoryFull {
			t.Errorf("the member's state is %v: %v", sub.Pause(), err)
		}
		for _, want := range []wire.Pause{wire.Paused, wire.MemoryFull} {
			_, err := events.Groups{Gateway: g}.Alter(ctx, "t", "g", func(g *catalogue.Group) error {
				g.Policy.Paused = want == wire.Paused
				return nil
			})
			must(err)
			if _, err := sub.Next(ctx); err != nil || sub.Pause() != want {
				t.Errorf("the member's state is %v instead of %v: %v", sub.Pause(), want, err)
			}
		}
		pool.Put(size)
		if got, err := sub.Next(ctx); len(got) != 1 {
			t.Errorf("the member gets no event afterwards: %v", err)
		}
	})
}
