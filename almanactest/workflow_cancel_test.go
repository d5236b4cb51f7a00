package almanactest_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func TestWorkflowDiesIfItIgnoresACancel(t *testing.T) {
	w := startWorkflows(t)
	function := func(options ...client.StepOption) client.TaskHandler {
		return w.handler(func(flow *client.Flow) error {
			err := flow.Sleep("a", time.Hour)
			_ = flow.All(w.effect("cleanup", nil, client.NotCancellable()))
			_ = flow.All(w.effect("refund", nil, options...))
			return err
		})
	}
	stop := w.serve(function())
	h := w.start()
	w.await(h, snoozed)
	must(h.Cancel(w.ctx))(t)
	wantError(t, errorOf(h.Result(w.ctx)), `dead: the workflow was cancelled, but continues with "step refund"`)
	w.wantEffects("cleanup")

	stop()
	w.serve(function(client.NotCancellable()))
	w.redrive()
	w.await(h, cancelled)
	w.wantEffects("refund")
	w.wantWarnings()
}

// cancelAndReturn returns a step during which its job is cancelled.
func (w *workflows) cancelAndReturn(name string, err error) *client.ParallelStep {
	return client.NewStep(name, nil, func(ctx context.Context) (int, error) {
		h := must(client.ParseHandle[int](w.c, "mail/"+client.EventOf(ctx).MessageID))(w.t)
		must(h.Cancel(ctx))(w.t)
		return 0, err
	})
}

func TestWorkflowDiesIfACancelSkipsAStepAfterAFailure(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		_ = flow.All(w.cancelAndReturn("ship", client.GiveUp(errBroken)))
		err := flow.All(w.effect("refund", nil), w.effect("restock", nil))
		return errors.Join(err, flow.All(w.effect("notify", nil, client.NotCancellable())))
	})
	for range 2 {
		wantError(t, errors.New(w.await(h, dead).Error), `the cancel has skipped "step refund"`)
		w.redrive()
	}
	w.await(h, dead)
	w.wantEffects("notify")
	must(h.ForceCancel(w.ctx))(t)
	w.await(h, cancelled)
}

func TestWorkflowThatRestartsDiesIfACancelHasSkippedAStep(t *testing.T) {
	w := startWorkflows(t)
	w.serve(w.workflow.Handler(func(flow *client.Flow, n int) (int, error) {
		_ = flow.All(w.cancelAndReturn("ship", client.GiveUp(errBroken)))
		_ = flow.All(w.effect("refund", nil))
		return w.workflow.Restart(flow, n)
	}))
	wantError(t, errorOf(w.start().Result(w.ctx)), `dead: the cancel has skipped "step refund"`)
}

func TestWorkflowEndsAsCancelledIfAWaitFollowsItsFailure(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		_ = flow.All(w.effect("remind", client.GiveUp(errBroken)))
		_ = flow.Sleep("pause", 0)
		_ = flow.All(w.cancelAndReturn("pack", nil))
		return flow.All(w.effect("ship", nil))
	})
	wantJobError(t, errorOf(h.Result(w.ctx)), cancelled)
	w.wantEffects("remind")
}

func TestWorkflowCleansUpAfterTheAttemptOfItsCancelledChild(t *testing.T) {
	w := startWorkflows(t)
	started, release := make(chan bool, 1), make(chan bool)
	child := client.NewTask[int, int](mail, "child", client.TaskOptions{})
	parent := w.handler(func(flow *client.Flow) error {
		return errors.Join(errorOf(child.RunChildren(flow, "a", []int{0})),
			flow.All(w.effect("recall", nil, client.NotCancellable())))
	})
	blocked := child.Handler(func(context.Context, int) (int, error) {
		started <- true
		select {
		case <-release:
		case <-t.Context().Done():
		}
		w.log("ship")
		return 0, nil
	})
	background(t, func(ctx context.Context) error {
		return w.c.Serve(ctx, client.ServeOptions{Concurrency: 2}, parent, blocked)
	})
	h := w.start()
	<-started
	must(h.Cancel(w.ctx))(t)
	equal(t, w.AdvanceHandle(h).Status, snoozed)
	w.wantEffects("")

	close(release)
	for w.AdvanceHandle(h).Status == snoozed {
	}
	wantJobError(t, errorOf(h.Result(w.ctx)), cancelled)
	w.wantEffects("ship recall")
	w.wantWarnings()
}
