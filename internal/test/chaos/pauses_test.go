//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const (
	// pushed is a topic with a schedule and a push group.
	pushed = "pushed"
	// probeInterval is the time between two requests or timers of a workload.
	probeInterval = 100 * time.Millisecond
)

// workload records when the operations of one kind succeed.
type workload struct {
	name string

	mu        sync.Mutex
	successes []time.Time
	failure   error     // of the failed operation that began last
	failedAt  time.Time // when that operation began
}

func (w *workload) record(began time.Time, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err == nil {
		w.successes = append(w.successes, time.Now())
	} else if began.After(w.failedAt) {
		w.failure, w.failedAt = err, began
	}
}

func (w *workload) started() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.successes) > 0
}

// outcome returns the longest time without a success since a fault, and an error if the workload
// has not recovered within the bound.
func (w *workload) outcome(fault time.Time) (pause time.Duration, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	last := fault
	for _, at := range w.successes {
		if at.After(last) {
			pause = max(pause, at.Sub(last))
			last = at
		}
	}
	pause = max(pause, time.Since(last))
	if late := w.failedAt.Sub(fault); late > failoverBound {
		return pause, fmt.Errorf("an operation that began %v after the fault failed: %w", late, w.failure)
	}
	if pause > failoverBound {
		return pause, fmt.Errorf("nothing succeeded for %v", pause)
	}
	return pause, nil
}

// repeat starts a request in every interval, without waiting for the earlier ones.
func (c *cell) repeat(name string, request func(ctx context.Context, key string) error) *workload {
	w := &workload{name: name}
	var running sync.WaitGroup
	c.t.Cleanup(running.Wait)
	running.Go(func() {
		for i := 0; proctest.Pause(c.t.Context(), probeInterval); i++ {
			running.Go(func() {
				ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
				defer cancel()
				began := time.Now()
				w.record(began, request(ctx, fmt.Sprint(name, i)))
			})
		}
	})
	return w
}

// receiveTimers schedules an event for every interval, and receives them in a limited group. Only
// the events of the last partition count, which needs permits from the leader of the first.
func (c *cell) receiveTimers(through *client.Client) *workload {
	w, ctx := &workload{name: "timer"}, c.t.Context()
	_, err := through.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: topic, Group: "limited", Policy: &almanacv1.GroupPolicy{MaxInFlight: new(uint32(50))},
	})
	c.must(err)
	var timers []client.NewEvent
	for delay := time.Duration(0); delay < 3*faultDuration; delay += probeInterval / 4 {
		timers = append(timers, client.NewEvent{Delay: delay, MessageID: delay.String()})
	}
	_, err = through.Events.Publish(ctx, topic, timers...)
	c.must(err)
	s, err := through.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: "limited"})
	c.must(err)
	go func() {
		for {
			e, err := s.Next(ctx)
			if err != nil {
				w.record(time.Now(), err)
				return
			}
			if err := s.Ack(e); e.Partition == 1 {
				w.record(time.Now(), err)
			}
		}
	}()
	return w
}

// receivePushes receives the runs of a schedule, one per second, from a push group.
func (c *cell) receivePushes() *workload {
	w, ctx := &workload{name: "push"}, c.t.Context()
	listener, err := net.Listen("tcp", host(254)+":0")
	c.must(err)
	target := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		w.record(time.Now(), nil)
	})}
	go target.Serve(listener)
	c.t.Cleanup(func() { _ = target.Close() })
	_, err = c.Client.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: pushed, Group: pushed, Push: &almanacv1.PushSettings{Url: new("http://" + listener.Addr().String())},
	})
	c.must(err)
	_, err = c.Client.Schedules.Put(ctx, pushed, "tick", client.ScheduleDefinition{Every: time.Second})
	c.must(err)
	return w
}
