package almanactest_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestTenantsShareAnID(t *testing.T) {
	w := startWorkflows(t)
	enqueue := func(tenant int, tx *client.Tx) client.Handle[int] {
		return w.enqueue(double.Using(client.EnqueueOptions{ID: "report", Key: fmt.Sprint(tenant), Tx: tx}), tenant)
	}
	handles := make([]client.Handle[int], 40)
	for tenant := range 20 {
		handles[tenant] = enqueue(tenant, nil)
	}
	must(w.c.Update(w.ctx, func(tx *client.Tx) error {
		for tenant := 20; tenant < len(handles); tenant++ {
			handles[tenant] = enqueue(tenant, tx)
		}
		return nil
	}))(t)
	w.serve(doubler)
	for tenant, h := range handles {
		w.wantResult(h, 2*tenant)
		equal(t, enqueue(tenant, nil).Duplicate(), true)
	}
}

func TestIDOfAnotherTaskIsRefused(t *testing.T) {
	w := startWorkflows(t)
	receipt := client.NewTask[int, int](mail, "receipt", client.TaskOptions{})
	w.serve(doubler)
	w.wantResult(w.enqueue(double.Using(client.EnqueueOptions{ID: "order-17"}), 1), 2)
	for _, replace := range []bool{false, true} {
		o := client.EnqueueOptions{ID: "order-17", Replace: replace}
		_, err := receipt.Using(o).Enqueue(w.ctx, w.c, 1)
		wantError(t, err, "another task")
		equal(t, client.ReasonOf(err), client.ReasonInvalid)
		_, err = w.c.Update(w.ctx, func(tx *client.Tx) error {
			o.Tx = tx
			return errorOf(receipt.Using(o).Enqueue(w.ctx, w.c, 1))
		})
		wantError(t, err, "another task")
	}
	equal(t, w.countJobs(), 1)
}

func TestDeadWorkflowRefusesAUniqueEnqueue(t *testing.T) {
	w := startWorkflows(t)
	order := client.NewWorkflow[int, int](mail, "order", client.TaskOptions{})
	w.serve(order.Handler(func(*client.Flow, int) (int, error) { return 0, client.GiveUp(errBroken) }))
	w.await(must(order.Using(uniqueUser).Enqueue(w.ctx, w.c, 1))(t), almanacv1.JobStatus_JOB_STATUS_DEAD)
	_, err := order.Using(uniqueUser).Enqueue(w.ctx, w.c, 2)
	wantError(t, err, "dead workflow")
	equal(t, client.ReasonOf(err), client.ReasonInvalid)
}

func TestCancelFreesTheID(t *testing.T) {
	w := startWorkflows(t)
	renewal := client.EnqueueOptions{ID: "renew", Key: "ann", Delay: 30 * day}
	must(w.enqueue(double.Using(renewal), 1).Cancel(w.ctx))(t)
	renewal.Delay = 0
	second := w.enqueue(double.Using(renewal), 2)
	equal(t, second.Duplicate(), false)

	must(second.Cancel(w.ctx))(t)
	third := w.enqueue(double.Using(renewal), 3)
	w.await(third, almanacv1.JobStatus_JOB_STATUS_READY)
	w.serve(doubler)
	w.wantResult(third, 6)

	must(third.Cancel(w.ctx))(t) // It has finished, and so it keeps its ID.
	equal(t, w.enqueue(double.Using(renewal), 4).Duplicate(), true)
}

func TestResentEnqueueDoesNotUndoACancel(t *testing.T) {
	w := startWorkflows(t)
	same := must(client.ParseHandle[int](w.c, "mail/renew/ann"))(t)
	c := w.losePublishResponse(func() { equal(t, errorOf(same.Cancel(w.ctx)), nil) })
	must(double.Using(client.EnqueueOptions{ID: "renew", Key: "ann"}).Enqueue(w.ctx, c, 1))(t)
	w.serve(doubler)
	w.await(same, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
}

func TestRetriedStepDoesNotUndoACancel(t *testing.T) {
	w := startWorkflows(t)
	renewal := double.Using(client.EnqueueOptions{ID: "renew", Delay: 30 * day})
	same := must(client.ParseHandle[int](w.c, "mail/renew"))(t)
	var failed atomic.Bool
	h := w.run(func(flow *client.Flow) error {
		return errorOf(client.RunStep(flow, "subscribe", func(ctx context.Context) (int, error) {
			_, err := renewal.Enqueue(ctx, w.c, 1)
			if err != nil || failed.Swap(true) {
				return 0, err
			}
			equal(t, errorOf(same.Cancel(w.ctx)), nil)
			return 0, errBroken
		}))
	}, doubler)
	w.advance(h)
	w.wantResult(h, 1)
	equal(t, must(same.Describe(w.ctx))(t).Status, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	equal(t, w.enqueue(renewal, 2).Duplicate(), false)
}

func TestCancellingWorkflowRefusesItsID(t *testing.T) {
	w := startWorkflows(t)
	order := client.NewWorkflow[int, int](mail, "order", client.TaskOptions{})
	handler := order.Handler(func(flow *client.Flow, _ int) (int, error) { return 0, flow.Sleep("wait", day) })
	stop := w.serve(handler)
	order = order.Using(client.EnqueueOptions{ID: "order-17"})
	h := must(order.Enqueue(w.ctx, w.c, 1))(t)
	w.await(h, almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	stop()
	must(h.Cancel(w.ctx))(t)
	_, err := order.Enqueue(w.ctx, w.c, 2)
	wantError(t, err, "clean up")
	equal(t, client.ReasonOf(err), client.ReasonInvalid)

	w.serve(handler)
	w.await(h, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	equal(t, must(order.Enqueue(w.ctx, w.c, 3))(t).Duplicate(), false)
	w.await(h, almanacv1.JobStatus_JOB_STATUS_SNOOZED)
}

func TestTransactionCancelsAndEnqueuesOneID(t *testing.T) {
	w := startWorkflows(t)
	o := client.EnqueueOptions{ID: "renew", Key: "ann"}
	h := w.enqueue(double.Using(o), 1)
	renew := func(n int) {
		must(w.c.Update(w.ctx, func(tx *client.Tx) error {
			tx.CancelIfUnfinished("mail", h.Event())
			o.Tx = tx
			return errorOf(double.Using(o).Enqueue(w.ctx, w.c, n))
		}))(t)
	}
	renew(3)
	w.serve(doubler)
	w.wantResult(h, 6)
	renew(4) // The cancel finds a finished job, which keeps its ID.
	w.wantResult(h, 6)
}

func TestAnotherGroupHoldsNoIDOfAQueue(t *testing.T) {
	w := startWorkflows(t)
	first := w.enqueue(double.Using(uniqueUser), 1)
	must(w.c.Groups.Create(w.ctx, &almanacv1.GroupsCreateRequest{Topic: "mail", Group: "spectator"}))(t)
	w.serve(doubler)
	w.wantResult(first, 2)
	w.wantResult(w.enqueue(double.Using(uniqueUser), 2), 4)
}
