package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

// wantBackoff waits until the job is in backoff, and checks its delay by the cluster's clock.
func (w *workflows) wantBackoff(h client.Handle[int], since time.Time, delay time.Duration) {
	w.t.Helper()
	next := time.UnixMilli(w.await(h, backoff).NextMs)
	if next.Before(since.Add(delay)) || next.After(w.Now().Add(delay+time.Minute)) {
		w.t.Errorf("the next attempt is after %v, want %v", next.Sub(since), delay)
	}
}

func TestRetryChoosesItsDelayAndCounts(t *testing.T) {
	retry := fmt.Errorf("send: %w", client.Retry(3*day, errBroken))
	for want, handler := range map[string]func(context.Context, int) (int, error){
		"send: broken": func(context.Context, int) (int, error) { return 0, retry },
		`send: broken (in step "s")`: func(ctx context.Context, _ int) (int, error) {
			return client.Step(ctx, "s", func(context.Context) (int, error) { return 0, retry })
		},
	} {
		t.Run(want, func(t *testing.T) {
			w := startWorkflows(t)
			task := client.NewTask[int, int](mail, "t", withAttempts(2))
			w.serveLoggingLastAttempt(task.Handler(handler))
			since := w.Now()
			h := w.enqueue(task, 0)
			w.wantBackoff(h, since, 3*day)
			state := must(h.State(w.ctx))(t)
			equal(t, state.Failures, 1)
			equal(t, state.Error, want)
			equal(t, w.AdvanceHandle(h).Status, dead)
			w.wantEffects("final=false final=true")
		})
	}
}

func TestRetryWithoutADelaySkipsTheBackoffOfAPlainWorker(t *testing.T) {
	j := startJobs(t)
	j.publish("now", "far")
	j.work(1, func(_ context.Context, e *client.Event) (string, error) {
		if e.MessageID == "far" {
			return "", client.Retry(366*day, errBroken)
		}
		if e.Failures < 2 {
			return "", client.Retry(-time.Duration(e.Failures), nil)
		}
		return "done", nil
	})
	j.wantResult("now", "done")
	wantError(t, errors.New(j.awaitStatus("far", backoff).Error), "broken (the delay of Retry must not exceed 365 days")
}

func TestRetryWorksInConsume(t *testing.T) {
	w := startWorkflows(t)
	since := w.Now()
	h := w.enqueue(double, 0)
	sub := must(w.c.Events.Subscribe(w.ctx, client.SubscribeOptions{Topic: "mail", Group: client.QueueGroup}))(t)
	t.Cleanup(func() { _ = sub.Close(context.Background()) })
	background(t, func(ctx context.Context) error {
		return w.c.Events.Consume(ctx, sub, 1, func(*client.Tx, []*client.Event) error {
			return client.Retry(day, errBroken)
		})
	})
	w.wantBackoff(h, since, day)
}

func TestRetryAfterAStopTimeoutIsNoFailure(t *testing.T) {
	w := startWorkflows(t)
	running := make(chan struct{})
	stop := w.serve(double.Handler(func(ctx context.Context, _ int) (int, error) {
		close(running)
		<-ctx.Done()
		return 0, client.Retry(day, ctx.Err())
	}))
	h := w.enqueue(double, 0)
	<-running
	stop()
	equal(t, must(h.State(w.ctx))(t).Failures, 0)
}

func TestRetryDoesNotShortenTheBackoffOfAParallelStep(t *testing.T) {
	w := startWorkflows(t)
	since := w.Now()
	h := w.run(func(flow *client.Flow) error {
		return flow.All(w.effect("s", client.Retry(time.Minute, errBroken)), w.effect("t", errBroken))
	})
	if delay := time.UnixMilli(w.await(h, backoff).NextMs).Sub(since); delay < 45*time.Minute {
		t.Errorf("the next attempt is after %v, but the backoff is about an hour", delay)
	}
}

func TestRetryInParallelStepsWaitsForTheLongestDelay(t *testing.T) {
	w := startWorkflows(t)
	since := w.Now()
	h := w.run(func(flow *client.Flow) error {
		twice := client.StepAttempts(2)
		err := flow.All(w.effect("s", errBroken, twice), w.effect("t", client.Retry(2*day, errBroken), twice),
			w.effect("u", client.Retry(day, errBroken), twice))
		return client.Retry(day, err) // Like any other error of the function, this one is final.
	})
	w.wantBackoff(h, since, 2*day)
	equal(t, w.AdvanceHandle(h).Status, dead)
}
