package client

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// timeLimited publishes n events to a group with one attempt, and returns a worker's options.
func timeLimited(t *testing.T, c *Client, n int) WorkOptions {
	t.Helper()
	must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{Partitions: 1}))
	must[[]Published](t)(c.Events.Publish(t.Context(), "t", make([]NewEvent, n)...))
	policy := &almanacv1.GroupPolicy{MaxAttempts: new(uint32(1))}
	return WorkOptions{SubscribeOptions: SubscribeOptions{Topic: "t", Group: "g", Policy: policy}, Timeout: time.Second}
}

func wantTimedOut(t *testing.T, c *Client, want int) {
	t.Helper()
	got := 0
	all := &almanacv1.DeadLetterSelection{Topic: "t", Group: "g"}
	for letter, err := range c.DeadLetters.List(t.Context(), all, 0) {
		if err != nil || letter.GetError() != "the job exceeded its time limit of 1s" {
			t.Fatalf("got the dead letter %v, and the error %v", letter, err)
		}
		got++
	}
	if got != want {
		t.Errorf("%d jobs have timed out, want %d", got, want)
	}
}

func TestWorkFailsAJobAtItsTimeLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		wantReason(t, c.Events.Work(t.Context(), WorkOptions{Timeout: -1}, nil), ReasonInvalid)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var cause error
		err := c.Events.Work(ctx, timeLimited(t, c, 2), func(ctx context.Context, _ *Event) error {
			if cause == nil {
				<-ctx.Done()
				cause = context.Cause(ctx)
			}
			return nil
		})
		if err != nil || !errors.Is(cause, ErrJobTimeout) {
			t.Errorf("the worker ended with %v, and the handler's context with %v", err, cause)
		}
		wantTimedOut(t, c, 1)
	})
}

// With a free slot, the worker continues until it is stopped, and then does not wait.
func TestWorkAbandonsHungHandlers(t *testing.T) {
	for concurrency, want := range map[int]error{2: ErrWorkerStuck, 3: nil} {
		synctest.Test(t, func(t *testing.T) {
			_, c := start(t)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			o := timeLimited(t, c, 2)
			o.Concurrency = concurrency
			err := c.Events.Work(ctx, o, func(context.Context, *Event) error {
				<-t.Context().Done()
				return nil
			})
			if !errors.Is(err, want) {
				t.Errorf("a worker with %d slots ended with %v, want %v", concurrency, err, want)
			}
			wantTimedOut(t, c, 2)
		})
	}
}

func TestWorkReusesTheSlotOfAnAbandonedHandlerThatReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		o := timeLimited(t, c, 1)
		o.Concurrency = 2
		o.Policy.MaxAttempts = new(uint32(3))
		err := c.Events.Work(ctx, o, func(context.Context, *Event) error {
			<-time.After(o.Timeout + abandonDelay + time.Second)
			return nil
		})
		if err != nil {
			t.Error(err)
		}
		wantTimedOut(t, c, 1)
	})
}

func TestWorkPrefetchesNothingForAStuckSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		o := timeLimited(t, c, 30)
		o.Concurrency = 2
		var started atomic.Int32
		err := c.Events.Work(ctx, o, func(_ context.Context, e *Event) error {
			if waited := time.Since(e.ReceivedAt); waited > 0 {
				t.Errorf("a job has waited %v for a slot", waited)
			}
			if started.Add(1) == 1 {
				<-t.Context().Done()
				return nil
			}
			<-time.After(o.Timeout / 2)
			return nil
		})
		if err != nil || started.Load() != 30 {
			t.Errorf("the worker ended with %v after %d jobs", err, started.Load())
		}
	})
}

func TestEventCountsUnansweredDeliveries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		s := subscribed(t, c, 1)
		if err := s.Nack(NackOptions{}, must[*Event](t)(s.Next(t.Context()))); err != nil {
			t.Fatal(err)
		}
		for want := range uint32(3) { // each delivery misses its deadline
			if e := must[*Event](t)(s.Next(t.Context())); e.Unanswered != want {
				t.Fatalf("got %+v, want %d unanswered", e, want)
			}
		}
	})
}

func TestWorkerLimitsLateAnswersByNumberAndBytes(t *testing.T) {
	const slots = 4
	for size, wantLate := range map[int]int32{10: 24, 256 << 10: 16} {
		synctest.Test(t, func(t *testing.T) {
			_, c := start(t)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			o := timeLimited(t, c, 40)
			o.Concurrency = slots
			var started atomic.Int32
			run := func(j *job) ([]byte, error) {
				if ctx.Err() == nil {
					started.Add(1)
				}
				stall := func([]byte) { <-ctx.Done() } // The answer waits for this write.
				return make([]byte, size), j.progress.Set(nil, stall)
			}
			w := newWorker(&o, func(*Event) jobPlan { return jobPlan{run: run} })
			err := w.serve(ctx, c, workerGroup{SubscribeOptions: o.SubscribeOptions})
			if late := started.Load() - slots; err != nil || late != wantLate {
				t.Errorf("%d results of %d bytes left their slots, want %d; error: %v", late, size, wantLate, err)
			}
		})
	}
}
