//lint:file-ignore SA1019 The deprecated waits and children of tasks must keep working.

package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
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
		equal(t, client.Sleep(ctx, "nap", time.Hour), failure)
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
			_ = client.Sleep(ctx, "nap", time.Hour)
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
		go besideStep(ctx, func() error {
			close(started)
			return client.Sleep(ctx, "nap", time.Hour) // The handler's end rejects it.
		})
		<-started
		return "done", nil
	})
	j.publish("j")
	wantError(t, errors.New(j.awaitStatus("j", backoff).Error), "await each one")
}

// besideStep runs each call in a goroutine, during a step that lasts until all have returned.
func besideStep(ctx context.Context, calls ...func() error) (string, error) {
	return client.Step(ctx, "slow", func(context.Context) (string, error) {
		returned := make(chan error)
		for _, call := range calls {
			go func() { returned <- call() }()
		}
		var err error
		for range calls {
			err = errors.Join(err, <-returned)
		}
		return fmt.Sprint(err), nil
	})
}

func (j *jobs) awaitSteps(id string, n int) {
	j.t.Helper()
	poll.True(j.t, "the steps", func() bool {
		return len(j.awaitStatus(id, almanacv1.JobStatus_JOB_STATUS_RUNNING).Steps) >= n
	})
}

func TestStepFailureEndsBlockedWaitsAndKeepsStepsInFlight(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		return besideStep(ctx, func() error { return client.Sleep(ctx, "nap", time.Hour) }, func() error {
			j.awaitSteps("j", 1)
			return errorOf(failingStep(ctx, "ask"))
		})
	})
	j.publish("j")
	record := j.awaitStatus("j", backoff)
	equal(t, record.Error, `smtp (in step "ask")`)
	equal(t, len(record.Steps), 2)
}

func TestWaitsEndWhileAStepRuns(t *testing.T) {
	j := startJobs(t)
	j.work(2, func(ctx context.Context, e *client.Event) (string, error) {
		if e.MessageID != "j" {
			return "", client.Sleep(ctx, "nap", 200*time.Millisecond)
		}
		return besideStep(ctx,
			func() error { return client.Sleep(ctx, "nap", 500*time.Millisecond) },
			func() error { return errorOf(client.RunAll[string](ctx, "all", "jobs", "run", []client.NewEvent{{}})) },
			func() error {
				value, _, err := client.WaitFor[int](ctx, "go", 0)
				equal(t, value, 7)
				return err
			})
	})
	j.publish("j")
	j.awaitSteps("j", 3)
	j.signal("j", "go", 7)
	j.wantResult("j", "<nil>")
}

func TestSuspensionIsDelayedAndOverridesTheHandlersError(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		start := time.Now()
		err := client.Sleep(ctx, "nap", time.Hour)
		equal(t, time.Since(start) >= 100*time.Millisecond, true)
		return "", client.GiveUp(errors.New(err.Error()))
	})
	j.publish("j")
	j.awaitStatus("j", snoozed)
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

func TestSkippedStepIsReportedOnceAndLimitsTheSuspension(t *testing.T) {
	j := startJobs(t)
	warnings := make(chan string, 10)
	j.c = connect(t, j.Server, client.Options{Warn: func(message string) { warnings <- message }})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		_, _, _ = client.WaitFor[int](ctx, "ok", 0)
		_, _ = failingStep(ctx, "ask")
		return failingStep(ctx, "other")
	})
	j.publish("j")
	j.awaitStatus("j", snoozed)
	if len(warnings) != 1 || !strings.Contains(<-warnings, `"ask" has not run`) {
		t.Error("want one warning, about the first step")
	}
	record := j.awaitStatus("j", snoozed)
	equal(t, record.NextMs-record.NowMs <= 61_000, true)
}

func TestErrorAfterSuspensionIsReported(t *testing.T) {
	j := startJobs(t)
	warnings := make(chan string, 10)
	j.c = connect(t, j.Server, client.Options{Warn: func(message string) { warnings <- message }})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		_ = client.Sleep(ctx, "nap", time.Hour)
		return "", errors.New("unrelated")
	})
	j.publish("j")
	j.awaitStatus("j", snoozed)
	if len(warnings) != 1 || !strings.Contains(<-warnings, "unrelated") {
		t.Error("want one warning, with the handler's error")
	}
}

func TestStepNamesTheMissingFeatureLevel(t *testing.T) {
	j := startJobs(t)
	j.intercept(func(context.Context, any, func() error) error {
		return status.Error(codes.Unimplemented, "unknown service")
	})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) { return failingStep(ctx, "ask") })
	j.publish("j")
	if got := j.awaitStatus("j", backoff).Error; !strings.Contains(got, "feature level 6") {
		t.Errorf("the job failed with %q", got)
	}
}

func TestRecheckedWaitsStillSuspendTheJob(t *testing.T) {
	j := startJobs(t)
	var checks atomic.Int32
	j.intercept(func(_ context.Context, request any, send func() error) error {
		if actionOf(request) == almanacv1.RecordAction_RECORD_ACTION_SLEEP {
			checks.Add(1)
		}
		return send()
	})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		const count = 20
		var sleeps sync.WaitGroup
		defer sleeps.Wait()
		return client.Step(ctx, "slow", func(context.Context) (string, error) {
			for i := range count {
				sleeps.Go(func() { _ = client.Sleep(ctx, fmt.Sprint(i), time.Hour) })
			}
			poll.True(t, "a repeated check", func() bool { return checks.Load() > count })
			return "", nil
		})
	})
	j.publish("j")
	j.awaitStatus("j", snoozed)
}
