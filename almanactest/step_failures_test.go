package almanactest_test

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func failingStep(ctx context.Context, name string) (string, error) {
	return client.Step(ctx, name, func(context.Context) (string, error) { return "", errors.New("smtp") })
}

func TestStepFailureHaltsTheAttempt(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, e *client.Event) (string, error) {
		_, failure := failingStep(ctx, "charge")
		equal(t, client.SetProgress(ctx, 1), nil)
		if e.MessageID == "last" {
			return "done", nil
		}
		equal(t, errorOf(client.Step(ctx, "cancel", constant(1))), failure)
		return "", map[string]error{
			"gives up": client.GiveUp(errors.New("own")),
			"snoozes":  client.Snooze(time.Hour),
		}[e.MessageID]
	})
	j.publish("last", "ignores", "gives up", "snoozes")
	j.wantResult("last", "done")
	record := j.awaitStatus("ignores", backoff)
	equal(t, len(record.Steps), 0)
	wantError(t, errors.New(record.Error), `smtp ("cancel" has not run`)
	wantError(t, errorOf(j.result("gives up")), `own ("cancel" has not run`)
	j.awaitStatus("snoozes", snoozed)
}

func TestStepPanicHaltsTheAttempt(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		defer func() {
			_ = recover()
			_, _ = client.Step(ctx, "later", constant(1))
		}()
		return client.Step(ctx, "s", func(context.Context) (string, error) { panic("broken") })
	})
	j.publish("j")
	wantError(t, errors.New(j.awaitStatus("j", backoff).Error), "panicked")
}

func TestHandlerThatLeavesAStepRunningFails(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		started := make(chan struct{})
		go client.Step(ctx, "slow", func(context.Context) (int, error) {
			close(started)
			awaitHalt(t, ctx)
			return 0, nil
		})
		<-started
		return "done", nil
	})
	j.publish("j")
	wantError(t, errors.New(j.awaitStatus("j", backoff).Error), "await each one")
}

// awaitHalt waits inside a step until the attempt rejects steps for another reason than nesting.
func awaitHalt(t *testing.T, ctx context.Context) {
	for t.Context().Err() == nil {
		_, err := client.Step(ctx, "probe", constant(1))
		if !strings.Contains(err.Error(), "must not contain") {
			return
		}
		runtime.Gosched()
	}
}

func TestStepFailureKeepsStepsInFlight(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		failure := make(chan error)
		var failed error
		_, err := client.Step(ctx, "slow", func(context.Context) (int, error) {
			go func() { failure <- errorOf(failingStep(ctx, "ask")) }()
			failed = <-failure
			return 0, nil
		})
		equal(t, err, nil)
		return "", failed
	})
	j.publish("j")
	record := j.awaitStatus("j", backoff)
	equal(t, record.Error, `smtp (in step "ask")`)
	equal(t, len(record.Steps), 1)
}

func TestStepStoresHTMLUnescaped(t *testing.T) {
	j := startJobs(t)
	html := strings.Repeat("<", 256<<10-len(`""`))
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		return client.Step(ctx, "s", constant(html))
	})
	j.publish("j")
	equal(t, must(j.result("j"))(t) == html, true)
}

func TestSuspensionOverridesAndReportsTheErrorOfMiddleware(t *testing.T) {
	w := startWorkflows(t)
	replace := func(ctx context.Context, _ *client.Event, next func(context.Context) error) error {
		equal(t, errors.Is(next(ctx), client.ErrSuspended), true)
		return client.GiveUp(errors.New("unrelated"))
	}
	o := client.ServeOptions{Middleware: []client.Middleware{replace}}
	sleeps := w.handler(func(flow *client.Flow) error { return flow.Sleep("nap", time.Hour) })
	background(t, func(ctx context.Context) error { return w.c.Serve(ctx, o, sleeps) })
	w.await(w.start(), snoozed)
	w.wantWarnings("unrelated")
}
