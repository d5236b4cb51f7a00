package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestRestartKeepsUnreadSignalsAndChangesKeys(t *testing.T) {
	w := startWorkflows(t)
	const messages = 30
	h := w.start()
	send := func(from, to int) {
		for i := from; i < to; i++ {
			must(h.SendSignal(w.ctx, "message", i))(t)
		}
	}
	send(0, 10)
	keys := make(chan string, 2*messages)
	w.serve(w.workflow.Handler(func(flow *client.Flow, seen int) (int, error) {
		for i := range 3 {
			signal, _, _ := client.Receive[int](flow, 0, "message")
			equal(t, signal.Value, seen)
			seen++
			_, _ = client.RunStep(flow, fmt.Sprint(i), func(ctx context.Context) (any, error) {
				keys <- client.IdempotencyKey(ctx)
				return nil, nil
			})
		}
		if seen == messages {
			return seen, nil
		}
		return w.workflow.Restart(flow, seen)
	}))
	send(10, messages)
	w.wantResult(h, messages)
	distinct := map[string]bool{}
	for len(keys) > 0 {
		key := <-keys
		equal(t, strings.Count(key, "-"), 1+min(len(distinct)/3, 1)) // From run 1, a key has the run's number.
		distinct[key] = true
	}
	equal(t, len(distinct), messages)
	w.wantWarnings()
}

func TestAdvanceHandleFollowsRestarts(t *testing.T) {
	w := startWorkflows(t)
	const runs = 20
	w.serve(w.workflow.Handler(func(flow *client.Flow, run int) (int, error) {
		defer func() { _ = flow.All(w.effect("deferred", nil)) }()
		if err := flow.Sleep("day", 24*time.Hour); err != nil || run == runs {
			return run, err
		}
		return w.workflow.Restart(flow, run+1)
	}))
	h := w.start()
	for run := 1; run <= runs; run++ {
		record := w.AdvanceHandle(h)
		equal(t, record.Status, snoozed)
		equal(t, time.UnixMilli(record.NextMs).Sub(w.Now()).Round(time.Hour), 24*time.Hour)
		equal(t, string(record.Steps[0].Value),
			fmt.Sprintf(`{"version":2,"restart":{"run":%d,"args":{"args":[%[1]d]}}}`, run))
		w.wantEffects("deferred")
	}
	equal(t, w.AdvanceHandle(h).Status, succeeded)
	w.wantResult(h, runs)
}

func TestRestartPassesAPendingCancelOnButNotADeliveredOne(t *testing.T) {
	w := startWorkflows(t)
	h := w.start()
	w.serve(w.workflow.Handler(func(flow *client.Flow, run int) (int, error) {
		_, err := client.RunStep(flow, "cancel", h.Cancel)
		w.log(fmt.Sprint(run, errors.Is(err, client.ErrCancelled)))
		return w.workflow.Restart(flow, run+1)
	}))
	w.await(h, cancelled)
	w.wantEffects("0 false 1 true")
}

func TestRestartDiesOfMisuse(t *testing.T) {
	w := startWorkflows(t)
	texts := client.NewWorkflow[string, int](mail, "texts", client.TaskOptions{})
	cases := map[string]func(*client.Flow) (int, error){
		"before it restarts": func(f *client.Flow) (int, error) { return texts.Restart(f, "") },
		"twice": func(f *client.Flow) (int, error) {
			_, _ = texts.Restart(f, "")
			return texts.Restart(f, "")
		},
		"not returned": func(f *client.Flow) (int, error) { return 7, errorOf(texts.Restart(f, "")) },
		"signal after Restart": func(f *client.Flow) (int, error) {
			defer func() { _, _, _ = client.Receive[int](f, -1, "a") }()
			return texts.Restart(f, "")
		},
		"256 KiB": func(f *client.Flow) (int, error) {
			return texts.Restart(f, strings.Repeat("x", 256<<10))
		},
		"cannot restart as": func(f *client.Flow) (int, error) { return w.workflow.Restart(f, 0) },
	}
	w.serve(texts.Handler(func(flow *client.Flow, name string) (int, error) {
		if name != "before it restarts" {
			_ = flow.Sleep("a", 0)
		}
		return cases[name](flow)
	}))
	for want := range cases {
		wantError(t, errorOf(must(texts.Enqueue(w.ctx, w.c, want))(t).Result(w.ctx)), want)
	}
}

// restartsOnce is a function whose result is 1 after one restart.
func (w *workflows) restartsOnce(flow *client.Flow, run int) (int, error) {
	if err := flow.All(w.effect(fmt.Sprint("run", run), nil)); err != nil || run == 1 {
		return run, err
	}
	return w.workflow.Restart(flow, 1)
}

func TestRestartEndsItsDeliveryIfItIsRefused(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*almanacv1.RecordWrite)
		want   almanacv1.JobStatus
	}{
		"the history has changed": {func(w *almanacv1.RecordWrite) { w.Restart.Steps++ }, succeeded},
		"the write is invalid":    {func(w *almanacv1.RecordWrite) { w.Restart = nil }, dead},
		"it is too large":         {func(w *almanacv1.RecordWrite) { w.Value = make([]byte, 1<<20) }, dead},
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			var changed atomic.Bool
			w.intercept(func(request, _ any, send func() error) error {
				if actionOf(request) == almanacv1.RecordAction_RECORD_ACTION_RESTART && !changed.Swap(true) {
					c.change(request.(*almanacv1.RecordsWriteRequest).Writes[0])
				}
				return send()
			})
			w.serve(w.workflow.Handler(w.restartsOnce))
			w.await(w.start(), c.want)
		})
	}
}

func TestWorkflowWithInvalidArgumentsIsDeadOnlyWithoutAHistory(t *testing.T) {
	w := startWorkflows(t)
	sleeps := w.handler(func(flow *client.Flow) error { return flow.Sleep("a", time.Hour) })
	stop := w.serve(sleeps)
	started := w.start()
	w.await(started, snoozed)
	stop()

	texts := client.NewWorkflow[string, int](mail, "flow", client.TaskOptions{Backoff: time.Hour})
	stop = w.serve(texts.Handler(func(*client.Flow, string) (int, error) { return 0, nil }))
	record := w.AdvanceHandle(started)
	equal(t, record.Status, backoff)
	wantError(t, errors.New(record.Error), "does not match its history: cannot decode the task's arguments")
	wantJobError(t, errorOf(w.start().Result(w.ctx)), dead)
	stop()

	w.serve(sleeps)
	equal(t, w.AdvanceHandle(started).Status, succeeded)
}
