package client

import (
	"context"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"
)

// subscribeToEmptyTopics returns subscriptions of the topics "0", "1" and so on.
func subscribeToEmptyTopics(t *testing.T, c *Client, n int) (subs []*Subscription) {
	for i := range n {
		topic := strconv.Itoa(i)
		must[Topic](t)(c.Events.CreateTopic(t.Context(), topic, TopicOptions{Partitions: 1}))
		s := must[*Subscription](t)(c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: topic, Group: "g"}))
		t.Cleanup(func() { _ = s.Close(context.Background()) })
		subs = append(subs, s)
	}
	return subs
}

// runNext acts as a slot that runs one job, and returns the job's topic.
func runNext(t *testing.T, source *eventSource) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	s, e, err := source.next(ctx)
	if err != nil {
		t.Fatal(err)
	}
	<-time.After(10 * time.Millisecond)
	if err := s.Ack(e); err != nil {
		t.Fatal(err)
	}
	return e.Topic
}

// countAskedSince returns the number of subscriptions in whose inboxes a slot has looked since then.
func countAskedSince(subs []*Subscription, since time.Time) (n int) {
	for _, s := range subs {
		s.mu.Lock()
		if !s.inbox.progressAt.Before(since) {
			n++
		}
		s.mu.Unlock()
	}
	return n
}

func TestEventSourceSkipsIdleQueuesUntilTheyDeliver(t *testing.T) {
	const queues = 100
	for _, shares := range [][]float64{nil, slices.Repeat([]float64{1.0 / queues}, queues)} {
		synctest.Test(t, func(t *testing.T) {
			_, c := start(t)
			subs := subscribeToEmptyTopics(t, c, queues)
			source := newEventSource(subs, shares, 1)
			must[[]Published](t)(c.Events.Publish(t.Context(), "99", make([]NewEvent, 60)...))
			runNext(t, source)
			since := time.Now()
			for range 50 {
				runNext(t, source)
			}
			if asked := countAskedSince(subs, since); asked != 1 {
				t.Errorf("the slot has asked %d queues for the jobs of one; weights: %t", asked, shares != nil)
			}

			for _, topic := range []string{"70", "3", "40"} {
				must[[]Published](t)(c.Events.Publish(t.Context(), topic, NewEvent{}))
				synctest.Wait()
			}
			for _, want := range []string{"3", "40", "70", "99"} {
				if got := runNext(t, source); got != want {
					t.Errorf("got a job of queue %s, want %s; weights: %t", got, want, shares != nil)
				}
			}
		})
	}
}

// markLimited acts as the server's statement that the group has a limit.
func markLimited(s *Subscription) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.prefetch.setLimited(true)
}

// demandOf returns the number of events that a subscription has asked its limited group for.
func demandOf(s *Subscription) uint64 {
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inbox.demand.wanted
}

func TestEventSourceRenewsTheDemandOfAnIdleLimitedQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		subs := subscribeToEmptyTopics(t, c, 2)
		source := newEventSource(subs, nil, 1)
		must[[]Published](t)(c.Events.Publish(t.Context(), "1", make([]NewEvent, 3)...))
		runNext(t, source)
		<-time.After(2 * refillDelay)
		markLimited(subs[0]) // The queue is parked by now.
		for round := range 2 {
			runNext(t, source)
			if got := demandOf(subs[0]); got != 1 {
				t.Errorf("in round %d, the queue asks for %d events for a free slot", round, got)
			}
			<-time.After(2 * refillDelay)
			if got := demandOf(subs[0]); got != 0 {
				t.Errorf("in round %d, the queue asks for %d events without a free slot", round, got)
			}
		}
	})
}

func TestEventSourceAsksAnIdleLimitedQueueForItsShareOfTheFreeSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const slots = 8
		_, c := start(t)
		subs := subscribeToEmptyTopics(t, c, 2)
		source := newEventSource(subs, []float64{0.5, 0.5}, slots)
		markLimited(subs[0])
		must[[]Published](t)(c.Events.Publish(t.Context(), "1", make([]NewEvent, 3)...))
		runNext(t, source)
		runNext(t, source) // The worker has just withdrawn and renewed its demand.
		source.free.Add(slots - 1)
		runNext(t, source)
		if got := demandOf(subs[0]); got != slots/2 {
			t.Errorf("the queue asks for %d events", got)
		}
	})
}
