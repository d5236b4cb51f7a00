package subscription

import (
	"context"
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// subscription returns one over n idle ranges, whose sessions are open and driven by hand.
// The test must run in a synctest bubble. Time does not advance there while the test runs, so the
// subscription's timers cannot change the fields that the test inspects.
func subscription(m *Manager, n int) (*Subscription, []*leader) {
	synctest.Wait() // This panics outside a bubble.
	s := m.newSubscription(catalogue.Topic{}, catalogue.Group{}, Scope{})
	var leaders []*leader
	for i := range n {
		r := s.addRange(s.subscriber.NewMachine([]base.Partition{base.Partition(i)}, nil, ""))
		r.supply = supplyIdle
		sink := &sessionSink{owner: r}
		r.begin(sink, uint64(i+1))
		leaders = append(leaders, &leader{sessionSink: sink})
	}
	return s, leaders
}

// leader is the other side of a session.
type leader struct {
	*sessionSink
	granted uint64 // the total that it has heard last
	sent    uint64
}

// refresh returns what the leader hears next, if the range has any news. The leader responds that
// it has sent `next` deliveries.
func (l *leader) refresh(next uint64) (granted uint64, returned []wire.Numbers) {
	r := l.owner
	if ended, needed := r.pendingWork(); ended || !needed {
		return 0, nil
	}
	request := r.machine.NextRefresh(r.limit(), false)
	r.machine.Refreshed(&request, &wire.SessionOpened{Next: next})
	l.granted = request.Granted
	return request.Granted, request.Returned
}

// credits returns how many more events the leader may deliver, after a refresh.
func (l *leader) credits() int {
	l.refresh(l.sent)
	return int(l.granted - l.sent)
}

// send delivers n more events.
func (l *leader) send(n int) {
	l.Deliver(l.sent, deliveries(n))
	l.sent += uint64(n)
}

func deliveries(n int) []wire.Delivery { return make([]wire.Delivery, n) }

func next(t *testing.T, s *Subscription) int {
	t.Helper()
	out, err := s.nextBuffered()
	if err != nil {
		t.Fatal(err)
	}
	return len(out)
}

func TestCreditReachesEveryRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, leaders := subscription(m, 3)
		s.Grant(1)
		for i, l := range leaders {
			if n := l.credits(); n != 1 {
				t.Fatalf("range %d may deliver %d events", i, n)
			}
		}
		for _, k := range leaders {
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
		s, leaders := subscription(m, 4)
		s.Grant(8)
		for got := 0; got < 8; {
			next(t, s) // the client waits
			n := leaders[0].credits()
			if n == 0 {
				t.Fatalf("after %d of 8 deliveries, the only range with events has no credit", got)
			}
			leaders[0].send(n)
			got += next(t, s)
		}
	})
}

func TestCreditIsNeverExceeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, leaders := subscription(m, 4)
		got, granted, maxGroups := 0, 0, 0
		for round := range 5000 {
			s.Grant(round % 7)
			granted += round % 7
			for _, l := range leaders {
				l.send(l.credits()) // as greedy as a leader may be
			}
			if got += next(t, s); got > granted {
				t.Fatalf("%d deliveries for %d credits", got, granted)
			}
			maxGroups = max(maxGroups, len(s.buffer.queue))
		}
		if got != granted {
			t.Errorf("%d deliveries for %d credits, with events without end", got, granted)
		}
		if maxGroups > 16 {
			t.Errorf("%d waited here for a client without credit", maxGroups)
		}
	})
}

// Deliveries that were lost in transit are returned by number, and their credits are granted again.
func TestLostDeliveriesAreReturnedToGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, leaders := subscription(m, 1)
		s.Grant(10)
		leaders[0].refresh(0)
		leaders[0].Deliver(0, deliveries(2))
		leaders[0].Deliver(4, deliveries(1))       // two are missing
		leaders[0].Deliver(2, deliveries(2))       // too late
		granted, returned := leaders[0].refresh(8) // and of the last three nothing came
		if granted != 12 || !slices.Equal(returned, []wire.Numbers{{From: 2, To: 4}}) {
			t.Fatalf("granted %d, returned %v", granted, returned)
		}
		granted, returned = leaders[0].refresh(8)
		if granted != 15 || !slices.Equal(returned, []wire.Numbers{{From: 5, To: 8}}) {
			t.Fatalf("granted %d, returned %v", granted, returned)
		}
		leaders[0].Deliver(8, deliveries(7))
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
		s, leaders := subscription(m, 1)
		s.Grant(1)
		s.ranges[0].grant(9)
		leaders[0].Deliver(0, deliveries(4))
		next(t, s)
		leaders[0].End(nil)
		leaders[0].Deliver(4, deliveries(1)) // not looked at any more
		if over, _ := s.ranges[0].pendingWork(); !over {
			t.Fatal("the end went unseen")
		}
		r := s.ranges[0]
		back := r.end().Returned
		if len(s.buffer.queue) != 0 || r.machine.Unused() != 9 || r.machine.Buffered() != 0 {
			t.Errorf("after the end, %d deliveries are queued, %d credits unused and %d deliveries buffered",
				len(s.buffer.queue), r.machine.Unused(), r.machine.Buffered())
		}
		if !slices.Equal(back, []wire.Numbers{{From: 1, To: 4}, {From: 4, To: math.MaxUint64}}) {
			t.Errorf("gave back %v", back)
		}
		// The next session has the credit again, and the old one's deliveries are not its.
		s.ranges[0].begin(&sessionSink{owner: s.ranges[0]}, 2)
		leaders[0].Deliver(0, deliveries(1))
		leaders[0].End(nil)
		s.Taken(1) // The new session claims this delivery of the old one.
		opening := r.machine.NextRefresh(r.limit(), false)
		if len(opening.Claims) != 1 || opening.Granted != 1+9 || opening.Taken != 1 {
			t.Errorf("the next session opens with %+v", opening)
		}
		if len(s.buffer.queue) != 0 || r.machine.Ended() {
			t.Error("the old session's messages have reached the new one")
		}
	})
}

func TestDeliveryWithoutCreditIsReturnedAfterHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, hand := newManager(t)
		s, leaders := subscription(m, 2)
		s.Grant(1)
		leaders[0].Deliver(0, deliveries(1))
		leaders[1].Deliver(0, deliveries(1))
		next(t, s)
		hand.Advance(prefetchHold - 1)
		s.returnSurplus()
		if s.ranges[1].machine.HasUnsentReturns() {
			t.Fatal("given back early")
		}
		hand.Advance(1)
		s.returnSurplus()
		if _, returned := leaders[1].refresh(0); !slices.Equal(returned, []wire.Numbers{{From: 0, To: 1}}) {
			t.Fatalf("gave back %v", returned)
		}
		if own := s.ranges[0].machine; own.Ended() || own.HasUnsentReturns() || s.ranges[1].machine.Ended() {
			t.Fatal("the client's own was given back, or a session is to end")
		}
	})
}

// A poll passes on to a later group unless it expects deliveries.
func TestReturnedDeliveryIsExpectedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, hand := newManager(t)
		s, leaders := subscription(m, 1)
		r := s.ranges[0]
		s.Grant(1)
		r.grant(2)
		leaders[0].send(2)
		next(t, s)
		hand.Advance(prefetchHold)
		s.returnSurplus()
		s.Grant(1)
		if !s.expectsDeliveries() {
			t.Fatal("the range counts as empty, although it was given an event back")
		}
		r.noteForecast(session.OutOfEvents)
		if !s.expectsDeliveries() {
			t.Fatal("a forecast from before the return has ended the turn")
		}
		leaders[0].credits()
		r.noteForecast(session.OutOfEvents)
		if s.expectsDeliveries() {
			t.Fatal("a forecast from after the return has not ended the turn")
		}
	})
}

// No more events are prefetched for a client without credit, so that other members get them. When
// it has one credit again, only one range gets that.
func TestClientWithoutCreditGetsNoPrefetch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, hand := newManager(t)
		s, leaders := subscription(m, 2)
		s.Grant(1)
		leaders[0].send(leaders[0].credits())
		next(t, s)
		leaders[1].send(leaders[1].credits())
		hand.Advance(prefetchHold)
		s.returnSurplus()
		for i, l := range leaders {
			if n := l.credits(); n != 0 {
				t.Errorf("range %d may deliver %d more events to a client without credit", i, n)
			}
		}
		s.Grant(1)
		if near, far := leaders[0].credits(), leaders[1].credits(); near+far != 1 {
			t.Errorf("the ranges may deliver %d and %d events", near, far)
		}
	})
}

// The application takes deliveries in the order in which Next returned them, and each is attributed
// to its own range.
func TestTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		s, leaders := subscription(m, 2)
		s.Grant(20)
		leaders[0].Deliver(0, deliveries(3))
		leaders[1].Deliver(0, deliveries(2))
		leaders[0].Deliver(3, deliveries(2))
		next(t, s)
		for i, want := range [][2]uint64{{1, 0}, {2, 0}, {3, 0}, {3, 1}, {3, 2}, {4, 2}, {5, 2}, {5, 2}} {
			s.Taken(1)
			var got [2]uint64
			for i, r := range s.ranges {
				got[i] = r.machine.NextRefresh(r.limit(), false).Taken
			}
			if got != want {
				t.Fatalf("after %d taken: %v, want %v", i+1, got, want)
			}
		}
	})
}

type ignoredExtensions struct{ Topics }

func (ignoredExtensions) Extend(context.Context, *wire.Extend) ([]timeline.Outcome, error) {
	return nil, nil
}

// Every range is notified that the application is making progress, even on events of other ranges.
func TestHeartbeatReachesEveryRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, tap, _ := newManager(t)
		m.opts.Topics = ignoredExtensions{}
		s, leaders := subscription(m, 2)
		s.Grant(20)
		leaders[0].Deliver(0, deliveries(3))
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
		s, leaders := subscription(m, 1)
		s.Grant(100)
		r := s.ranges[0]
		first, _ := leaders[0].refresh(0)
		leaders[0].Deliver(0, deliveries(3))
		granted, returned := leaders[0].refresh(3)
		if !slices.Equal(returned, []wire.Numbers{{From: 0, To: 3}}) || granted != first {
			t.Fatalf("returned %v and granted %d after %d", returned, granted, first)
		}
		if over, tell := r.pendingWork(); over || tell {
			t.Fatal("it goes on asking, or opens a new session")
		}
		r.probeMemory()
		leaders[0].Deliver(3, deliveries(int(first)-3)) // for the credit that the orderer still had
		leaders[0].refresh(0)
		for try := range uint64(3) {
			r.probeMemory()
			if granted, _ := leaders[0].refresh(0); granted != first+try+1 {
				t.Fatalf("granted %d at try %d", granted, try)
			}
			leaders[0].Deliver(first+try, deliveries(1))
			leaders[0].refresh(0)
		}
		m.opts.Deliveries.Put(others)
		r.probeMemory()
		leaders[0].refresh(0)
		leaders[0].Deliver(first+3, deliveries(1))
		if granted, _ := leaders[0].refresh(0); granted < first+10 || next(t, s) != 1 {
			t.Fatalf("granted %d when there is room again", granted)
		}
		s.nextBuffered()
		if used := m.opts.Deliveries.Used(); used != 0 {
			t.Errorf("%d bytes are held", used)
		}
		// Of a batch as much is kept as there is room for.
		m.opts.Deliveries.Take(260) // more than a quarter: less lets a batch of any size in
		leaders[0].Deliver(first+4, deliveries(5))
		if n := next(t, s); n != 2 {
			t.Errorf("%d of five fit", n)
		}
	})
}

func TestSlowSubscriptionLeavesMemoryToOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _, _ := newManager(t)
		m.opts.Deliveries = admission.NewPool(100 << 20)
		s, leaders := subscription(m, 1)
		s.Grant(100)
		large := deliveries(1)
		large[0].Event.Payload = make([]byte, 1<<20)
		for number := range uint64(100) {
			leaders[0].Deliver(number, large)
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
		s.advance(stateDetached, fault.New(fault.NotFound, "gone"))
		s.advance(stateDetached, fault.New(fault.Cancelled, "later"))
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
