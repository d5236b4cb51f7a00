package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestWorkflowLeavesAStoppingWorkerWithoutAFailure(t *testing.T) {
	for name, c := range map[string]struct {
		stopTimeout time.Duration
		step        func(own, application context.Context) error
		want        string
	}{
		"the step finishes":                 {0, func(own, _ context.Context) error { return own.Err() }, "second"},
		"it uses the application's context": {0, func(_, app context.Context) error { return app.Err() }, "first second"},
		"the stop timeout expires": {time.Millisecond, func(own, _ context.Context) error {
			<-own.Done()
			return errBroken
		}, "first second"},
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			sequence := func(first *client.ParallelStep) client.TaskHandler {
				return w.handler(func(flow *client.Flow) error {
					return errors.Join(flow.All(first), flow.All(w.effect("second", nil)))
				})
			}
			h := w.start()
			application, stop := context.WithCancel(w.ctx)
			defer stop()
			stops := client.NewStep("first", nil, func(ctx context.Context) (int, error) {
				stop()
				return 0, c.step(ctx, application)
			}, client.StepAttempts(1))
			equal(t, w.c.Serve(application, client.ServeOptions{StopTimeout: c.stopTimeout}, sequence(stops)), nil)
			w.wantEffects("")
			equal(t, must(h.Describe(w.ctx))(t).Failures, 0)
			w.serve(sequence(w.effect("first", nil)))
			w.wantResult(h, 1)
			w.wantEffects(c.want)
		})
	}
}

func TestWorkflowRepeatsTheStepOfACrashedWorkerBeforeACancel(t *testing.T) {
	w := startWorkflows(t)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", client.TaskOptions{})
	order := func(charge *client.ParallelStep) client.TaskHandler {
		return w.handler(func(flow *client.Flow) error {
			if err := flow.All(charge); err != nil {
				return err
			}
			err := flow.All(w.effect("ship", nil))
			return errors.Join(err, flow.All(w.effect("refund", nil, client.NotCancellable())))
		})
	}
	h := w.start()
	crashing := connect(t, w.Server, client.Options{})
	crash := client.NewStep("charge", nil, func(context.Context) (int, error) {
		equal(t, errorOf(h.Cancel(w.ctx)), nil)
		return 0, crashing.Close()
	})
	_ = crashing.Serve(w.ctx, client.ServeOptions{}, order(crash))
	w.serve(order(w.effect("charge", nil)))
	w.await(h, cancelled)
	w.wantEffects("charge refund")
}

func TestWorkflowCompensatesForAStepThatExceedsTheTimeout(t *testing.T) {
	w := startWorkflows(t)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", client.TaskOptions{
		Timeout: 300 * time.Millisecond, Backoff: time.Millisecond,
	})
	var hung atomic.Bool
	w.wantResult(w.run(func(flow *client.Flow) error {
		if hung.Swap(false) { // A failure would end a workflow that has only one attempt.
			equal(t, client.EventOf(flow.Context()).Failures, 0)
		}
		_, err := client.RunStep(flow, "hang", func(ctx context.Context) (int, error) {
			w.log("hang")
			hung.Store(true)
			<-ctx.Done()
			return 0, context.Cause(ctx)
		}, client.StepAttempts(1))
		wantError(t, err, "time limit")
		return flow.All(w.effect("undo", nil))
	}), 1)
	w.wantEffects("hang undo")
}

func TestWorkflowIsNotFinishedByMiddleware(t *testing.T) {
	w := startWorkflows(t)
	discard := func(ctx context.Context, e *client.Event, next func(context.Context) error) error {
		w.log(fmt.Sprintf("%s/%v/%v", e.Task(), e.IsWorkflow(), errors.Is(next(ctx), client.ErrSuspended)))
		return nil
	}
	handler := w.handler(func(flow *client.Flow) error {
		return errors.Join(flow.Sleep("a", time.Hour), flow.All(w.effect("b", errBroken, client.StepAttempts(2))))
	})
	background(t, func(ctx context.Context) error {
		return w.c.Serve(ctx, client.ServeOptions{Middleware: []client.Middleware{discard}}, handler)
	})
	h := w.start()
	equal(t, w.AdvanceHandle(h).Status, backoff)
	equal(t, w.AdvanceHandle(h).Status, dead)
	w.wantEffects("flow/true/true b flow/true/false b flow/true/false")
}

func TestWorkflowTakesOverTheNameAndCronRuleOfATask(t *testing.T) {
	w := startWorkflows(t)
	cron := client.TaskOptions{Cron: "0 0 1 1 *"}
	old := client.NewTask[int, int](mail, "double", cron).Handler(zero)
	stop := w.serve(old)
	w.wantResult(w.enqueue(double, 2), 0)
	stop()

	w.workflow = client.NewWorkflow[int, int](mail, "double", cron)
	ran := make(chan bool, 9)
	converted := w.handler(func(*client.Flow) error {
		ran <- true
		return nil
	})
	wantError(t, w.c.Serve(w.ctx, client.ServeOptions{}, old, converted), "must not both have a cron rule")
	w.serve(doubler, converted)
	w.wantResult(w.enqueue(double, 2), 4)
	equal(t, must(w.c.PruneCron(w.ctx, doubler, converted))(t), 0)
	w.Next()
	select {
	case <-ran:
	case <-w.ctx.Done():
		t.Error("the cron rule has not run the workflow")
	}
}

func TestWorkflowIsSnoozedUntilAnUpgrade(t *testing.T) {
	w := startWorkflows(t)
	var upgraded atomic.Bool
	w.intercept(func(_, reply any, send func() error) error {
		err := send()
		if r, ok := reply.(*almanacv1.RecordsLoadResponse); ok && len(r.Records) > 0 && !upgraded.Load() {
			r.Records[0].Steps = []*almanacv1.JobStep{{Name: "#0", Value: []byte(`{"version":2}`)}}
		}
		return err
	})
	h := w.run(func(*client.Flow) error { return nil })
	equal(t, w.await(h, snoozed).Failures, 0)
	w.wantWarnings("unknown version: 2")
	upgraded.Store(true)
	w.Advance(time.Minute)
	w.wantResult(h, 1)
}

func TestWorkflowDoesNotReplayItsProgress(t *testing.T) {
	w := startWorkflows(t)
	w.intercept(func(request, _ any, send func() error) error {
		r, _ := request.(*almanacv1.RecordsWriteRequest)
		for _, write := range r.GetWrites() { // The progress may share its request with an entry.
			if write.Action == almanacv1.RecordAction_RECORD_ACTION_PROGRESS {
				w.log(string(write.Value))
			}
		}
		return send()
	})
	h := w.run(func(flow *client.Flow) error {
		return errors.Join(flow.SetProgress(1), flow.Sleep("a", time.Hour), flow.Sleep("b", time.Hour), flow.SetProgress(2))
	})
	w.AdvanceHandle(h)
	equal(t, w.AdvanceHandle(h).Status, succeeded)
	w.wantEffects("1 2")
}

func TestWorkflowPairsLargeResultsWithReorderedChildren(t *testing.T) {
	w := startWorkflows(t)
	text := client.NewTask[int, string](mail, "text", client.TaskOptions{}).Using(client.EnqueueOptions{Key: "k"})
	child := text.Handler(func(ctx context.Context, n int) (string, error) {
		equal(t, fmt.Sprintf("%s", client.EventOf(ctx).Headers), "[{task text} {almanac-parent mail/a%20b}]")
		if n == 0 {
			return "", client.GiveUp(errBroken)
		}
		return strings.Repeat("x", n), nil
	})
	var replayed atomic.Bool
	w.workflow = w.workflow.Using(client.EnqueueOptions{ID: "a b"})
	w.wantResult(w.run(func(flow *client.Flow) error {
		sizes := []int{0, 200_000, 200_001, 256<<10 - 2}
		if !replayed.Swap(true) {
			slices.Reverse(sizes)
		}
		results, _ := text.RunChildren(flow, "texts", sizes)
		wantJobError(t, results[0].Err, dead)
		equal(t, fmt.Sprint(len(results[1].Value), len(results[2].Value)), "200000 200001")
		equal(t, client.ReasonOf(results[3].Err), client.ReasonTooLarge)
		return errorOf(text.RunChildren(flow, "none", nil))
	}, child), 1)
}

func TestWorkflowCopiesResultsBeforeTheyExpire(t *testing.T) {
	const day = 24 * time.Hour
	for name, c := range map[string]struct {
		firstCheck time.Duration
		wantError  string
	}{
		"in time":  {2 * day, ""},
		"too late": {20 * day, `dead: the result of child 1 of "children a" is missing`},
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			child := client.NewWorkflow[int, int](mail, "child", client.TaskOptions{})
			end := w.Now().Add(30 * day)
			quick := make(chan bool, 9)
			handlers := []client.TaskHandler{
				w.workflow.Handler(func(flow *client.Flow, _ int) (int, error) {
					results, _ := child.RunChildren(flow, "a", []int{0, 7})
					return results[1].Value, results[0].Err
				}),
				child.Handler(func(flow *client.Flow, n int) (int, error) {
					if n == 0 {
						return 0, flow.SleepUntil("slow", end)
					}
					quick <- true
					return n, nil
				}),
			}
			h := w.start()
			stop := w.serve(handlers...)
			<-quick
			stop() // This waits for the quick child's result.
			w.Advance(c.firstCheck)
			w.serve(handlers...)
			w.AdvanceHandle(h)
			w.Advance(30 * day)
			for w.AdvanceHandle(h).Status == snoozed {
			}
			if c.wantError == "" {
				w.wantResult(h, 7)
			} else {
				wantError(t, errorOf(h.Result(w.ctx)), c.wantError)
			}
			w.wantWarnings()
		})
	}
}

func TestWorkflowCleansUpAfterItsCancelledChildren(t *testing.T) {
	w := startWorkflows(t)
	started := make(chan bool, 1)
	child := client.NewWorkflow[int, int](mail, "child", client.TaskOptions{})
	h := w.run(func(flow *client.Flow) error {
		return errors.Join(errorOf(child.RunChildren(flow, "a", []int{0})),
			flow.All(w.effect("parent", nil, client.NotCancellable())))
	}, child.Handler(func(flow *client.Flow, _ int) (int, error) {
		_, _ = client.RunStep(flow, "start", func(context.Context) (int, error) {
			started <- true
			return 0, nil
		})
		return 0, errors.Join(flow.Sleep("a", time.Hour), flow.All(w.effect("child", nil, client.NotCancellable())))
	}))
	<-started
	must(h.Cancel(w.ctx))(t)
	wantJobError(t, errorOf(h.Result(w.ctx)), cancelled)
	w.wantEffects("child parent")
	w.wantWarnings()
}

func TestWorkflowRejectsAChildThatItWouldBlock(t *testing.T) {
	w := startWorkflows(t)
	ordered := client.NewQueue("ordered", client.QueueOptions{Ordered: true})
	w.workflow = client.NewWorkflow[int, int](ordered, "flow", client.TaskOptions{}).Using(client.EnqueueOptions{Key: "k"})
	h := w.run(func(flow *client.Flow) error { return errorOf(w.workflow.RunChildren(flow, "a", []int{0})) })
	wantError(t, errorOf(h.Result(w.ctx)), "its parent's key")
}
