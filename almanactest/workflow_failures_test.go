package almanactest_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestStepTimeoutCountsAsOneFailure(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		_, err := client.RunTx(flow, "slow", func(ctx context.Context, _ *client.Tx) (int, error) {
			w.log("slow")
			<-ctx.Done()
			equal(t, errors.Is(context.Cause(ctx), client.ErrJobTimeout), true)
			return 0, ctx.Err()
		}, client.StepTimeout(time.Second), client.StepAttempts(2))
		e, _ := errors.AsType[*client.StepError](err)
		equal(t, e.Type, "job_timeout")
		wantError(t, e, "time limit of 1s")
		return flow.Context().Err()
	})
	equal(t, w.AdvanceHandle(h).Status, succeeded)
	w.wantEffects("slow slow")
}

func TestWorkflowCompensatesForAHungStep(t *testing.T) {
	for name, c := range map[string]struct{ workflow, step time.Duration }{
		"the workflow's limit": {workflow: time.Second},
		"the step's limit":     {step: time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			w.workflow = client.NewWorkflow[int, int](mail, "flow", client.TaskOptions{
				Timeout: c.workflow, Backoff: time.Millisecond,
			})
			hangs := func(context.Context) (int, error) {
				w.log("ship")
				<-t.Context().Done()
				return 0, nil
			}
			handler := w.handler(func(flow *client.Flow) error {
				_, err := client.RunStep(flow, "ship", hangs, client.StepAttempts(1), client.StepTimeout(c.step))
				wantError(t, err, "time limit")
				return flow.All(w.effect("refund", nil))
			})
			h := w.start()
			w.serve(handler)
			w.wantResult(h, 1)
			w.wantEffects("ship refund")
		})
	}
}

func TestWorkerToleratesTenAbandonedSteps(t *testing.T) {
	w := startWorkflows(t)
	handler := w.handler(func(flow *client.Flow) error {
		return errorOf(client.RunStep(flow, "ship", func(context.Context) (int, error) {
			<-t.Context().Done()
			return 0, nil
		}, client.StepAttempts(1), client.StepTimeout(time.Millisecond)))
	})
	stopped := make(chan error, 1)
	go func() { stopped <- w.c.Serve(w.ctx, client.ServeOptions{Concurrency: 10}, handler, doubler) }()
	abandonTen := func() {
		for _, h := range must(w.workflow.EnqueueAll(w.ctx, w.c, make([]int, 10)))(t) {
			wantJobError(t, errorOf(h.Result(w.ctx)), dead)
		}
	}
	abandonTen()
	equal(t, must(w.enqueue(double, 2).Result(w.ctx))(t), 4)
	abandonTen()
	equal(t, <-stopped, client.ErrWorkerStuck)
}

func TestWorkflowTimeoutDoesNotLimitAStepWithItsOwn(t *testing.T) {
	w := startWorkflows(t)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", client.TaskOptions{
		Timeout: time.Second, Backoff: time.Millisecond,
	})
	w.wantResult(w.run(func(flow *client.Flow) error {
		return errorOf(client.RunStep(flow, "long", func(ctx context.Context) (int, error) {
			<-time.After(1500 * time.Millisecond)
			return 0, ctx.Err()
		}, client.StepTimeout(time.Hour), client.StepAttempts(1)))
	}), 1)
}

func TestWorkflowIsDeadIfItJoinsACancelWithAFailedCleanup(t *testing.T) {
	for want, refundErr := range map[almanacv1.JobStatus]error{dead: client.GiveUp(errBroken), cancelled: nil} {
		t.Run(want.String(), func(t *testing.T) {
			w := startWorkflows(t)
			h := w.run(func(flow *client.Flow) error {
				_ = flow.All(w.effect("handled", client.GiveUp(errBroken), client.NotCancellable()))
				err := flow.Sleep("a", time.Hour)
				return errors.Join(err, flow.All(w.effect("refund", refundErr, client.NotCancellable())))
			})
			w.await(h, snoozed)
			must(h.Cancel(w.ctx))(t)
			wantJobError(t, errorOf(h.Result(w.ctx)), want)
		})
	}
}

func TestWorkflowKeepsASnoozeWhileASiblingIsRetried(t *testing.T) {
	w := startWorkflows(t)
	const day = 24 * time.Hour
	var polls atomic.Int32
	start := w.Now()
	h := w.run(func(flow *client.Flow) error {
		poll := client.NewStep("poll", nil, func(context.Context) (int, error) {
			if polls.Add(1) < 3 {
				return 0, client.Snooze(day)
			}
			return 0, nil
		})
		_ = flow.All(poll, w.effect("fails", errBroken, client.StepAttempts(3)))
		return poll.Err()
	})
	equal(t, w.AdvanceHandle(h).Status, backoff)
	waiting := w.AdvanceHandle(h)
	w.wantEffects("fails fails fails")
	equal(t, polls.Load(), 1)
	equal(t, time.UnixMilli(waiting.NextMs).Sub(start).Round(time.Hour), day)
	equal(t, len(w.AdvanceHandle(h).Steps), len(waiting.Steps)) // A lone snooze stores nothing.
	equal(t, w.AdvanceHandle(h).Status, succeeded)
}

func TestWorkflowSeedsOnlyTheJobsThatItEnqueuesWithAnID(t *testing.T) {
	w := startWorkflows(t)
	var seeds []string
	record := func(ctx context.Context, query string, args ...any) error {
		var headers map[string]string
		equal(t, json.Unmarshal([]byte(args[6].(string)), &headers), nil)
		key := cmp.Or(client.IdempotencyKey(ctx), "none")
		seeds = append(seeds, strings.Replace(headers["almanac-seed"], key, "KEY", 1))
		return nil
	}
	enqueue := func(ctx context.Context, o client.EnqueueOptions) {
		o.Database = record
		equal(t, errorOf(double.Using(o).Enqueue(ctx, w.c, 0)), nil)
	}
	var full []client.Header
	for i := range 1023 {
		full = append(full, client.Header{Name: fmt.Sprint(i)})
	}
	stop := w.serve(w.handler(func(flow *client.Flow) error {
		_, _ = client.RunStep(flow, "a", func(ctx context.Context) (any, error) {
			for _, o := range []client.EnqueueOptions{
				{ID: "id", Key: "k"}, {}, {ID: "id", Replace: true}, {ID: "id", Headers: full},
				{ID: "id", Headers: []client.Header{{Name: "almanac-seed", Value: []byte("own")}}},
			} {
				enqueue(ctx, o)
			}
			return nil, nil
		})
		_, err := client.RunTx(flow, "b", func(ctx context.Context, _ *client.Tx) (any, error) {
			enqueue(ctx, client.EnqueueOptions{ID: "tx"})
			return nil, nil
		})
		_, _ = client.RunStep(flow, "c", func(context.Context) (any, error) {
			enqueue(flow.Context(), client.EnqueueOptions{ID: "other context"})
			return nil, nil
		})
		return err
	}))
	w.wantResult(w.start(), 1)
	stop()
	equal(t, fmt.Sprintf("%q", seeds), `["KEY/k/id" "" "" "" "own" "KEY//tx" ""]`)
}

// rewind retries the jobs that are dead or in backoff from one of their calls.
func (w *workflows) rewind(from string, discard ...string) client.JobsChanged {
	w.t.Helper()
	return must(w.c.Jobs.Change(w.ctx, &almanacv1.JobsChangeRequest{
		Topic: "mail", Group: client.QueueGroup, Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Selector: &almanacv1.JobSelector{
			States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD, almanacv1.JobState_JOB_STATE_BACKOFF},
		},
		Rewind: &almanacv1.JobRewind{FromStep: from, Discard: discard},
	}, nil))(w.t)
}

const rewindFrom = "`almanac event retry QUEUE --group workers --id ID --from-step "

func TestRewindRepairsAPermanentFailure(t *testing.T) {
	w := startWorkflows(t)
	var repaired atomic.Bool
	h := w.run(func(flow *client.Flow) error {
		_, err := client.RunStep(flow, "ship it", func(context.Context) (int, error) {
			if repaired.Load() {
				return 0, nil
			}
			return 0, client.GiveUp(errors.New(strings.Repeat("long ", 999)))
		})
		if err != nil {
			_ = flow.All(w.effect("alert", client.GiveUp(errBroken)))
			_ = flow.Sleep("pause", 0)
		}
		return err
	})
	wantError(t, errorOf(h.Result(w.ctx)), rewindFrom+"'ship it'`")
	repaired.Store(true)
	equal(t, fmt.Sprint(w.rewind("ship it", "pause").LeftCalls), "map[needs_discard:[step alert]]")
	equal(t, slices.Contains(w.rewind("ship it", "alert", "pause").Discarded, "step alert"), true)
	w.wantResult(h, 1)
}

func TestUnrelatedErrorAdvisesNoRewindToAHandledFailure(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		_ = flow.All(w.effect("welcome", client.GiveUp(errBroken)))
		_ = flow.Sleep("trial", 0)
		return errors.New("no such plan")
	})
	err := errorOf(h.Result(w.ctx))
	wantError(t, err, "no such plan")
	equal(t, strings.Contains(err.Error(), "rewind"), false)
}

func TestRewindCommandOmitsANameThatWouldEscapeIt(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		err := flow.All(w.effect("O'; echo ran; : 'Neil\nnext", client.GiveUp(errBroken)))
		_ = flow.Sleep("pause", 0)
		return err
	})
	wantError(t, errorOf(h.Result(w.ctx)), rewindFrom+"NAME`")
}

func TestRewindRepairsAMismatch(t *testing.T) {
	w := startWorkflows(t)
	sequence := func(names ...string) client.TaskHandler {
		return w.handler(func(flow *client.Flow) error {
			for _, name := range names {
				_ = flow.All(w.effect(name, nil))
			}
			return flow.Sleep("end", time.Hour)
		})
	}
	stop := w.serve(sequence("charge", "ship"))
	h := w.start()
	w.await(h, snoozed)
	stop()
	w.serve(sequence("charge", "check", "ship"))
	wantError(t, errors.New(w.AdvanceHandle(h).Error), `"step check" is new before "step ship"; guard a change`)
	equal(t, w.rewind("ship", "end").Changed, 1)
	equal(t, w.AdvanceHandle(h).Status, succeeded)
	w.wantEffects("charge ship check ship")
}

func TestRewindIsNotResent(t *testing.T) {
	w := startWorkflows(t)
	w.intercept(func(request, _ any, send func() error) error {
		if _, ok := request.(*almanacv1.JobsChangeRequest); !ok {
			return send()
		}
		_ = send()
		w.log("sent")
		return status.Error(codes.Unavailable, "the response is lost")
	})
	rewind := &almanacv1.JobsChangeRequest{Rewind: &almanacv1.JobRewind{FromStep: "a"}}
	equal(t, client.ReasonOf(errorOf(w.c.Jobs.Change(w.ctx, rewind, nil))), client.ReasonUnknownOutcome)
	w.wantEffects("sent")
}

func TestWorkflowNamesTheRemedyForADeadChild(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		results, _ := double.RunChildren(flow, "parts", []int{1})
		return results[0].Err
	}, double.Handler(func(context.Context, int) (int, error) { return 0, client.GiveUp(errBroken) }))
	wantError(t, errorOf(h.Result(w.ctx)), "retry the child, and then rewind this job with "+rewindFrom+"parts`")
}
