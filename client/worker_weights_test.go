package client

import (
	"context"
	"math"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// runWeighted serves the topics "a" and "b" with the weights 4 and 1, and returns the topics of the
// first n jobs that start. It calls `started` with the number of each.
func runWeighted(t *testing.T, c *Client, slots, n int, length time.Duration, started func(int)) string {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	var mu sync.Mutex
	var order strings.Builder
	run := func(j *job) ([]byte, error) {
		mu.Lock()
		order.WriteString(j.event.Topic)
		number := order.Len()
		mu.Unlock()
		if number == n {
			cancel()
		}
		started(number)
		<-time.After(length + time.Duration(number)*time.Microsecond)
		return nil, nil
	}
	w := newWorker(&WorkOptions{Concurrency: slots}, func(*Event) jobPlan { return jobPlan{run: run} })
	w.shares = []float64{0.8, 0.2}
	var groups []workerGroup
	for i, topic := range []string{"a", "b"} {
		o := SubscribeOptions{Topic: topic, Group: "g", Prefetch: weightedPrefetch(slots, w.shares[i])}
		groups = append(groups, workerGroup{SubscribeOptions: o})
	}
	if err := w.serve(ctx, c, groups...); err != nil || order.Len() < n {
		t.Fatalf("the worker ended with %v after %d jobs", err, order.Len())
	}
	return order.String()[:n]
}

func startWithBacklogs(t *testing.T, a, b int) *Client {
	_, c := start(t)
	for topic, n := range map[string]int{"a": a, "b": b} {
		must[Topic](t)(c.Events.CreateTopic(t.Context(), topic, TopicOptions{Partitions: 1}))
		if n > 0 {
			must[[]Published](t)(c.Events.Publish(t.Context(), topic, make([]NewEvent, n)...))
		}
	}
	return c
}

// A long job outlasts the prefetched events, so that the next slot finds all inboxes empty.
func TestWeightsHoldForAnyNumberOfSlotsAndLengthOfJobs(t *testing.T) {
	for _, slots := range []int{1, 100} {
		for _, length := range []time.Duration{10 * time.Millisecond, 2 * pooledSurplusTimeout} {
			synctest.Test(t, func(t *testing.T) {
				n := 2*slots + 48
				order := runWeighted(t, startWithBacklogs(t, n, n), slots, n, length, func(int) {})
				if got := strings.Count(order, "b"); got != n/5 && got != n/5+1 {
					t.Errorf("%d slots with jobs of %v started %s", slots, length, order)
				}
			})
		}
	}
}

func TestIdleQueueLeavesItsShareAndSavesNoCredit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startWithBacklogs(t, 0, 50)
		order := runWeighted(t, c, 1, 35, 10*time.Millisecond, func(number int) {
			if number == 20 {
				must[[]Published](t)(c.Events.Publish(t.Context(), "a", make([]NewEvent, 50)...))
			}
		})
		if want := strings.Repeat("b", 20) + "aaaabaaaabaaaab"; order != want {
			t.Errorf("got %s, want %s", order, want)
		}
	})
}

func TestExtremeWeightsKeepVirtualTimesFinite(t *testing.T) {
	heavy, light := &servedQueue{Queue: NewQueue("a", QueueOptions{})}, &servedQueue{Queue: NewQueue("b", QueueOptions{})}
	weights := map[*Queue]float64{heavy.Queue: math.MaxFloat64, light.Queue: math.SmallestNonzeroFloat64}
	shares := must[[]float64](t)(sharesOf([]*servedQueue{heavy, light}, weights))
	first, second := &sourceQueue{stride: strideOf(shares[0])}, &sourceQueue{stride: strideOf(shares[1])}
	p := &eventSource{queues: []*sourceQueue{first, second}}
	p.charge(1)
	p.charge(1)
	p.charge(0)
	if p.queues[0] != first || first.virtualTime != 1 || second.virtualTime != maxStride {
		t.Errorf("the virtual times are %v and %v", first.virtualTime, second.virtualTime)
	}
}

func TestLimitedQueueAsksAheadForItsShareOfTheSlots(t *testing.T) {
	d := demand{limited: true, waiting: 1, batch: 1, slots: 80, handling: 10 * demandHorizon}
	synctest.Test(t, func(t *testing.T) {
		d.periodBegan = time.Now()
		d.recent[0] = 50
		d.update(0)
	})
	if d.wanted != 1+8 {
		t.Errorf("the queue asks for %d events", d.wanted)
	}
}
