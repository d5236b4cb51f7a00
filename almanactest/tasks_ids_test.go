package almanactest_test

import (
	"fmt"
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
	stop := w.serve(doubler)
	w.wantResult(second, 4)
	stop()

	must(second.Cancel(w.ctx))(t)
	third := w.enqueue(double.Using(renewal), 3)
	w.await(third, almanacv1.JobStatus_JOB_STATUS_READY)
	w.serve(doubler)
	w.wantResult(third, 6)
}

func TestResentEnqueueDoesNotUndoACancel(t *testing.T) {
	w := startWorkflows(t)
	same := must(client.ParseHandle[int](w.c, "mail/renew/ann"))(t)
	c := w.losePublishResponse(func() { equal(t, errorOf(same.Cancel(w.ctx)), nil) })
	must(double.Using(client.EnqueueOptions{ID: "renew", Key: "ann"}).Enqueue(w.ctx, c, 1))(t)
	w.serve(doubler)
	w.await(same, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
}

func TestAnotherGroupHoldsNoIDOfAQueue(t *testing.T) {
	w := startWorkflows(t)
	first := w.enqueue(double.Using(uniqueUser), 1)
	must(w.c.Groups.Create(w.ctx, &almanacv1.GroupsCreateRequest{Topic: "mail", Group: "spectator"}))(t)
	w.serve(doubler)
	w.wantResult(first, 2)
	w.wantResult(w.enqueue(double.Using(uniqueUser), 2), 4)
}
