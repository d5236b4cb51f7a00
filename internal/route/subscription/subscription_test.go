package subscription

import (
	"context"
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// subscription returns one over n idle ranges, whose sessions are open and driven by hand.
// The test must run in a synctest bubble. Time does not advance there while the test runs, so the
// subscription's timers cannot change the fields that the test inspects.
func subscription(m *Manager, n int) (*Subscription, []*sessionSink) {
	synctest.Wait() // This panics outside a bubble.
	s := &Subscription{manager: m, changed: make(chan struct{}, 1), cancel: func() {}}
	var sinks []*sessionSink
	for i := range n {
		l := &rangeSubscription{sub: s, wake: make(chan struct{}, 1), partitions: []base.Partition{base.Partition(i)}}
		sink := &sessionSink{owner: l}
		l.begin(sink, uint64(i+1))
		l.supply = supplyIdle
		s.ranges, sinks = append(s.ranges, l), append(sinks, sink)
	}
	return s, sinks
}

func deliveries(n int) []wire.Delivery { return make([]wire.Delivery, n) }

func next(t *testing.T, s *Subscription) int {
	t.Helper()
	out, err := s.take()
	if err != nil {
		t.Fatal(err)
	}
	return len(out)
}

func TestCreditReachesEveryRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, sinks := subscription(m, 3)
		s.Grant(1)
		for i, l := range s.ranges {
			if l.granted != 1 {
				t.Fatalf("range %d may hand out %d", i, l.granted)
			}
		}
		for _, k := range sinks {
			k.Deliver(0, deliveries(1))
		}
		if n := next(t, s); n != 1 {
			t.Fatalf("%d deliveries for one credit", n)
		}
		// Each credit brings one; the range that delivered may go on.
		for i := range 2 {
			s.Grant(1)
			if n := next(t, s); n != 1 {
				t.Fatalf("credit %d brought %d", i, n)
			}
		}
		if n := next(t, s); n != 0 {
			t.Fatalf("%d without credit", n)
		}
	})
}

// The client grants nothing more until it has received what it has asked for.
func TestOneRangeCanUseAllCredits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, sinks := subscription(m, 4)
		s.Grant(8)
		for busy, got := s.ranges[0], 0; got < 8; {
			next(t, s) // the client waits
			n := int(busy.granted - busy.received)
			if n == 0 {
				t.Fatalf("after %d of 8 deliveries, the only range with events has no credit", got)
			}
			sinks[0].Deliver(busy.received, deliveries(n))
			got += next(t, s)
		}
	})
}

func TestCreditIsNeverExceeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, sinks := subscription(m, 4)
		got, granted, maxGroups := 0, 0, 0
		for round := range 5000 {
			s.Grant(round % 7)
			granted += round % 7
			for i, l := range s.ranges {
				n := int(l.granted - l.received) // as greedy as an orderer may be
				sinks[i].Deliver(l.received, deliveries(n))
			}
			if got += next(t, s); got > granted {
				t.Fatalf("%d deliveries for %d credits", got, granted)
			}
			maxGroups = max(maxGroups, len(s.queue))
		}
		if got != granted {
			t.Errorf("%d deliveries for %d credits, with events without end", got, granted)
		}
		if maxGroups > 16 {
			t.Errorf("%d waited here for a client without credit", maxGroups)
		}
	})
}

// told is what the orderer hears next of a lane, and that it answers.
func told(l *rangeSubscription, next uint64) (granted uint64, returned []wire.Numbers) {
	if over, tell := l.pendingWork(); over || !tell {
		return 0, nil
	}
	l.sentCredit = l.allowed()
	returned, l.returned = l.returned, nil
	l.missed(next)
	return l.sentCredit, returned
}

// Deliveries that were lost in transit are returned by number, and their credits are granted again.
func TestLostDeliveriesAreReturnedToGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, sinks := subscription(m, 1)
		s.Grant(10)
		l := s.ranges[0]
		told(l, 0)
		sinks[0].Deliver(0, deliveries(2))
		sinks[0].Deliver(4, deliveries(1)) // two are missing
		sinks[0].Deliver(2, deliveries(2)) // too late
		granted, returned := told(l, 8)    // and of the last three nothing came
		if granted != 12 || !slices.Equal(returned, []wire.Numbers{{From: 2, To: 4}}) {
			t.Fatalf("granted %d, returned %v", granted, returned)
		}
		granted, returned = told(l, 8)
		if granted != 15 || !slices.Equal(returned, []wire.Numbers{{From: 5, To: 8}}) {
			t.Fatalf("granted %d, returned %v", granted, returned)
		}
		sinks[0].Deliver(8, deliveries(7))
		if n := next(t, s); n != 10 {
			t.Fatalf("%d deliveries for 10 credits", n)
		}
	})
}

// When a session ends, the deliveries that the client has not received are returned as never
// received.
func TestEndedSessionReturnsQueuedDeliveries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, sinks := subscription(m, 1)
		s.Grant(1)
		s.ranges[0].grant(9)
		sinks[0].Deliver(0, deliveries(4))
		next(t, s)
		sinks[0].End(nil)
		sinks[0].Deliver(4, deliveries(1)) // not looked at any more
		if over, _ := s.ranges[0].pendingWork(); !over {
			t.Fatal("the end went unseen")
		}
		back := s.ranges[0].end().Returned
		if len(s.queue) != 0 || s.ranges[0].unusedCredit != 9 || s.ranges[0].held != 0 {
			t.Errorf("%d queued, %d open, %d held after the end", len(s.queue), s.ranges[0].unusedCredit, s.ranges[0].held)
		}
		if !slices.Equal(back, []wire.Numbers{{From: 1, To: 4}, {From: 4, To: math.MaxUint64}}) {
			t.Errorf("gave back %v", back)
		}
		// The next session has the credit again, and the old one's deliveries are not its.
		s.ranges[0].begin(&sessionSink{owner: s.ranges[0]}, 2)
		sinks[0].Deliver(0, deliveries(1))
		sinks[0].End(nil)
		s.Taken(1) // of the old one
		if l := s.ranges[0]; l.granted != 9 || len(s.queue) != 0 || l.over || l.taken != 0 {
			t.Errorf("granted %d, queued %d, over %v, taken %d", l.granted, len(s.queue), l.over, l.taken)
		}
	})
}

func TestDeliveryWithoutCreditIsReturnedAfterHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, hand := newManager(t)
		s, sinks := subscription(m, 2)
		s.Grant(1)
		sinks[0].Deliver(0, deliveries(1))
		sinks[1].Deliver(0, deliveries(1))
		next(t, s)
		hand.Advance(prefetchHold - 1)
		s.giveBack()
		if s.ranges[1].returned != nil {
			t.Fatal("given back early")
		}
		hand.Advance(1)
		s.giveBack()
		if _, returned := told(s.ranges[1], 0); !slices.Equal(returned, []wire.Numbers{{From: 0, To: 1}}) {
			t.Fatalf("gave back %v", returned)
		}
		if l := s.ranges[0]; l.over || l.returned != nil || s.ranges[1].over {
			t.Fatal("the client's own was given back, or a session is to end")
		}
	})
}

// No more events are prefetched for a client without credit, so that other members get them. When
// it has one credit again, only one range gets that.
func TestClientWithoutCreditGetsNoPrefetch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, hand := newManager(t)
		s, sinks := subscription(m, 2)
		s.Grant(1)
		sinks[0].Deliver(0, deliveries(1))
		next(t, s)
		sinks[1].Deliver(0, deliveries(1))
		hand.Advance(prefetchHold)
		s.giveBack()
		for i, l := range s.ranges {
			if l.granted != l.received {
				t.Errorf("range %d may hand out %d more to a client without credit", i, l.granted-l.received)
			}
		}
		s.Grant(1)
		if near, far := s.ranges[0], s.ranges[1]; near.unusedCredit+far.unusedCredit != 1 {
			t.Errorf("the ranges may hand out %d and %d", near.granted-near.received, far.granted-far.received)
		}
	})
}

// The application takes deliveries in the order in which Next returned them, and each is attributed
// to its own range.
func TestTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, sinks := subscription(m, 2)
		s.Grant(20)
		sinks[0].Deliver(0, deliveries(3))
		sinks[1].Deliver(0, deliveries(2))
		sinks[0].Deliver(3, deliveries(2))
		next(t, s)
		for i, want := range [][2]uint64{{1, 0}, {2, 0}, {3, 0}, {3, 1}, {3, 2}, {4, 2}, {5, 2}, {5, 2}} {
			s.Taken(1)
			if got := [2]uint64{s.ranges[0].updateTaken(), s.ranges[1].updateTaken()}; got != want {
				t.Fatalf("after %d taken: %v, want %v", i+1, got, want)
			}
		}
	})
}

// Every range is notified that the application is making progress, even on events of other ranges.
// The heartbeat waits for its feature level, because nodes of a released version would reject it.
func TestHeartbeatReachesEveryRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, tap, _ := newManager(t)
		s, sinks := subscription(m, 2)
		s.Grant(20)
		sinks[0].Deliver(0, deliveries(3))
		next(t, s)
		pulse := func() uint64 {
			s.ranges[1].sendRefresh(time.Second, func(error) {})
			var refresh wire.SessionOpen
			if err := refresh.Decode(tap.calls[len(tap.calls)-1].Body); err != nil {
				t.Fatal(err)
			}
			return refresh.Heartbeat
		}
		s.Taken(2)
		if p := pulse(); p != 0 {
			t.Errorf("a node that may not know it is told %d", p)
		}
		m.store.Learn(store.Cluster{Level: command.TakenLevel})
		took := pulse()
		_, _ = s.Extend(t.Context(), nil)
		if extended := pulse(); took == 0 || extended <= took {
			t.Errorf("the other range hears %d, and %d after a deadline was moved", took, extended)
		}
	})
}

// A rangeSubscription that runs out of memory returns the deliveries that do not fit. It requests
// nothing until its next refresh, and then requests one delivery.
func TestSubscriptionBacksOffWhenMemoryIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		m.opts.Deliveries = admission.NewPool(1000)
		others := 900
		m.opts.Deliveries.Take(others)
		s, sinks := subscription(m, 1)
		s.average = firstAverage
		s.Grant(100)
		l := s.ranges[0]
		first, _ := told(l, 0)
		sinks[0].Deliver(0, deliveries(3))
		if _, returned := told(l, 3); !slices.Equal(returned, []wire.Numbers{{From: 0, To: 3}}) || l.sentCredit != first {
			t.Fatalf("returned %v and granted %d after %d", returned, l.sentCredit, first)
		}
		if over, tell := l.pendingWork(); over || tell {
			t.Fatal("it goes on asking, or opens a new session")
		}
		l.probeMemory()
		sinks[0].Deliver(3, deliveries(int(first)-3)) // for the credit that the orderer still had
		told(l, 0)
		for try := range uint64(3) {
			l.probeMemory()
			if granted, _ := told(l, 0); granted != first+try+1 {
				t.Fatalf("granted %d at try %d", granted, try)
			}
			sinks[0].Deliver(first+try, deliveries(1))
			told(l, 0)
		}
		m.opts.Deliveries.Put(others)
		l.probeMemory()
		told(l, 0)
		sinks[0].Deliver(first+3, deliveries(1))
		if granted, _ := told(l, 0); granted < first+10 || next(t, s) != 1 {
			t.Fatalf("granted %d when there is room again", granted)
		}
		s.take()
		if used := m.opts.Deliveries.Used(); used != 0 {
			t.Errorf("%d bytes are held", used)
		}
		// Of a batch as much is kept as there is room for.
		m.opts.Deliveries.Take(260) // more than a quarter: less lets a batch of any size in
		sinks[0].Deliver(l.received, deliveries(5))
		if n := next(t, s); n != 2 {
			t.Errorf("%d of five fit", n)
		}
	})
}

func TestSlowSubscriptionLeavesMemoryToOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		m.opts.Deliveries = admission.NewPool(100 << 20)
		s, sinks := subscription(m, 1)
		s.Grant(100)
		large := deliveries(1)
		large[0].Event.Payload = make([]byte, 1<<20)
		for number := range uint64(100) {
			sinks[0].Deliver(number, large)
		}
		if used := m.opts.Deliveries.Used() >> 20; used != 25 {
			t.Errorf("the subscription holds %d MiB", used)
		}
	})
}

func TestSubscriptionEndsWithItsReason(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, _ := subscription(m, 1)
		s.fail(fault.New(fault.NotFound, "gone"))
		s.fail(fault.New(fault.Cancelled, "later"))
		if _, err := s.Next(context.Background()); fault.KindOf(err) != fault.NotFound {
			t.Errorf("%v", err)
		}
		open, _ := subscription(m, 1)
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		if _, err := open.Next(ctx); fault.KindOf(err) != fault.Cancelled {
			t.Errorf("%v", err)
		}
	})
}
