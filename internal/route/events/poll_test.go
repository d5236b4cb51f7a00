package events_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// queues are topics that one gateway polls, the most urgent first.
type queues struct {
	t       *testing.T
	gateway *events.Gateway
	subs    []*subscription.Subscription
}

func newQueues(t *testing.T, w *world, g *events.Gateway, count int) *queues {
	w.well()
	q := &queues{t: t, gateway: g}
	as := events.NewGroup{
		Start:  timeline.Start{Rule: timeline.StartEarliest},
		Policy: timeline.Policy{AckDeadlineMS: time.Hour.Milliseconds()},
	}
	for i := range count {
		name := fmt.Sprint("q", i)
		w.at(1).create(t, wire.CreateTopic{Name: name, Partitions: 3})
		sub, err := g.Subscribe(t.Context(), name, "g", as,
			subscription.Identity{Member: wire.Member{Kind: timeline.PollingMember}})
		must(err)
		q.subs = append(q.subs, sub)
	}
	w.well()
	return q
}

func (q *queues) close() {
	for _, s := range q.subs {
		s.Close()
	}
}

func (q *queues) publish(queue, count, size int) {
	batch := events.Batch{Topic: q.subs[queue].Topic().Name}
	for i := range count {
		batch.Events = append(batch.Events, timeline.NewEvent{OrderingKey: fmt.Append(nil, i), Payload: make([]byte, size)})
	}
	must(failed(q.gateway.Publish(q.t.Context(), batch)))
}

// poll returns the number of events from each queue.
func (q *queues) poll(slots int) (counts []int) {
	results, release := subscription.Receive(q.t.Context(), q.subs,
		subscription.Poll{Events: slots, Bytes: 1 << 20, Wait: time.Second})
	release()
	for _, r := range results {
		must(r.Err)
		counts = append(counts, len(r.Deliveries))
	}
	return counts
}

func TestPollFillsItsSlotsInOrderOfPriority(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		q := newQueues(t, w, w.at(1).events, 3)
		defer q.close()
		q.publish(2, 30, 0)
		q.publish(0, 14, 0)
		w.latency.Store(int64(time.Millisecond))
		for _, want := range [][]int{{10, 0, 0}, {4, 0, 6}, {0, 0, 10}} {
			<-time.After(jobTime)
			if got := q.poll(10); !slices.Equal(got, want) {
				t.Fatalf("the poll got %v events, want %v", got, want)
			}
		}
		q.publish(1, 1, 0)
		<-time.After(jobTime)
		w.latency.Store(int64(60 * time.Millisecond))
		if got := q.poll(1); got[1] != 1 {
			t.Errorf("with distant leaders, the poll got %v events", got)
		}
	})
}

func TestPollSpendsNoTimeOnEmptyQueues(t *testing.T) {
	const count, jobs = 20, 40
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		q := newQueues(t, w, w.at(1).events, count)
		defer q.close()
		q.publish(count-1, jobs+1, 0)
		q.poll(1)
		var polling time.Duration
		for range jobs {
			q.publish(0, 1, 0)
			<-time.After(40 * time.Millisecond)
			began := time.Now()
			if first, second := q.poll(1), q.poll(1); first[0] != 1 || second[count-1] != 1 {
				t.Fatalf("two polls got %v and %v events", first, second)
			}
			polling += time.Since(began)
		}
		if polling > jobs*5*time.Millisecond {
			t.Errorf("%d pairs of polls took %v", jobs, polling)
		}
	})
}

// All events wake the same poll, because that is first in every line.
func TestIdlePollsPassOnTheEventsThatTheyCannotTake(t *testing.T) {
	const count = 5
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		q := newQueues(t, w, w.at(1).events, count)
		defer q.close()
		var running sync.WaitGroup
		began := time.Now()
		for range 2 * count {
			running.Go(func() {
				if got := q.poll(1); slices.Max(got) != 1 || time.Since(began) > 2*jobTime {
					t.Errorf("a poll got %v events after %v", got, time.Since(began))
				}
			})
		}
		<-time.After(jobTime)
		for i := range count {
			running.Go(func() { q.publish(i, 2, 0) })
		}
		running.Wait()
	})
}

func TestPollKeepsWaitingAfterTheErrorOfOneQueue(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		q := newQueues(t, w, w.at(1).events, 2)
		defer q.close()
		var changing sync.WaitGroup
		defer changing.Wait()
		changing.Go(func() {
			<-time.After(jobTime)
			q.subs[0].Close()
			<-time.After(jobTime)
			q.publish(1, 1, 0)
		})
		got, release := subscription.Receive(t.Context(), q.subs,
			subscription.Poll{Events: 1, Bytes: 1, Wait: time.Minute})
		release()
		if fault.KindOf(got[0].Err) != fault.Cancelled || len(got[1].Deliveries) != 1 {
			t.Errorf("the poll got %+v", got)
		}
	})
}

// The first poll has asked for 50 events before their size was known.
func TestLargeEventsAreNotReadAgainAndAgainWithoutAPoll(t *testing.T) {
	const count, size = 30, 200 << 10
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		m := w.at(1)
		g := events.New(events.Options{Router: m.router, Store: m.store, Peers: m.peers, Deliveries: admission.NewPool(8 << 20)})
		defer g.Close()
		q := newQueues(t, w, g, 2)
		defer q.close()
		q.poll(50)
		w.latency.Store(int64(time.Millisecond))
		batches := countBatches(w)
		q.publish(0, count, size)
		q.publish(1, count, 0)
		<-time.After(time.Second)
		if read := batches.Load(); read > 10 {
			t.Errorf("the leaders have sent %d batches", read)
		}
		for received := 0; received < count-10; {
			got := q.poll(50)
			received += got[0]
			if got[0] == 0 || got[1] > 0 {
				t.Fatalf("after %d large events, a poll got %v", received, got)
			}
		}
	})
}

// countBatches counts the batches of large events between nodes from now on.
func countBatches(w *world) *atomic.Int64 {
	var batches atomic.Int64
	w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
		if m.Call != nil && m.Call.Method == wire.MethodSessionEvents && len(m.Call.Body) > 100<<10 {
			batches.Add(1)
		}
		return false
	})
	return &batches
}

// The clients of the large queue do not read their responses at first.
func TestLargeEventsWaitForMemoryAndLeaveSomeToOthers(t *testing.T) {
	const count, size, memory = 60, 200 << 10, 2 << 20
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		m, pool := w.at(1), admission.NewPool(memory)
		g := events.New(events.Options{Router: m.router, Store: m.store, Peers: m.peers, Deliveries: pool})
		defer g.Close()
		q := newQueues(t, w, g, 2)
		defer q.close()
		q.publish(0, count, size)
		batches := countBatches(w)
		limits := subscription.Poll{Events: 50, Bytes: 1 << 20, Wait: time.Second}
		var unsent []func()
		received := 0
		pollWithoutSending := func() {
			for range 10 {
				got, release := subscription.Receive(t.Context(), q.subs[:1], limits)
				received += len(got[0].Deliveries)
				unsent = append(unsent, release)
			}
		}
		pollWithoutSending()
		if received == 0 || received*size > memory*3/4 || pool.Used() < int64(received*size) {
			t.Fatalf("%d unsent events occupy %d bytes", received, pool.Used())
		}
		before := batches.Load()
		pollWithoutSending()
		if wasted := batches.Load() - before; wasted > 0 {
			t.Errorf("the leaders have read %d batches for which there was no memory", wasted)
		}
		q.publish(1, 1, 60<<10)
		if got := q.poll(1); got[1] != 1 {
			t.Errorf("the other queue had %d events", got[1])
		}
		for _, release := range unsent {
			release()
		}
		for began := time.Now(); received < count; received += q.poll(50)[0] {
			if time.Since(began) > 500*time.Millisecond {
				t.Fatalf("%d events have arrived", received)
			}
		}
		if used := pool.Used(); used != 0 {
			t.Errorf("%d bytes remain reserved", used)
		}
	})
}

// pollOne polls one subscription, for a client that reads its response at once.
func pollOne(ctx context.Context, s *subscription.Subscription, p subscription.Poll) ([]wire.Delivery, error) {
	results, release := subscription.Receive(ctx, []*subscription.Subscription{s}, p)
	release()
	return results[0].Deliveries, results[0].Err
}
