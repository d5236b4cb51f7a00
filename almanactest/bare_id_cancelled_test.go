package almanactest_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

// The call may repeat the cancel of the first job, and then must not reach the second.
func TestBareIDIsAmbiguousBesideACancelledJob(t *testing.T) {
	w := startWorkflows(t)
	for _, key := range []string{"", "ann"} {
		id := "after " + key
		must(w.enqueueLater(id, key).Cancel(w.ctx))(t)
		live := w.enqueueLater(id, "bob")
		for _, call := range w.callsByID(bareID(id)) {
			wantError(t, call(), "names several jobs")
		}
		w.wantStatus(live, statusPending)
	}
}

func TestStepEnqueuesAgainAfterUndoingItsEnqueue(t *testing.T) {
	w := startWorkflows(t)
	cancels := map[string]func(context.Context, client.Handle[int]) error{
		"alone": func(ctx context.Context, h client.Handle[int]) error { return errorOf(h.Cancel(ctx)) },
		"in a transaction": func(ctx context.Context, h client.Handle[int]) error {
			return errorOf(w.c.Update(ctx, func(tx *client.Tx) error { return tx.Cancel("mail", h.Event()) }))
		},
	}
	for id, cancel := range cancels {
		var job client.Handle[int]
		isRetry := false
		w.runStepTwice(func(ctx context.Context) (err error) {
			job, err = double.Using(client.EnqueueOptions{ID: id, Delay: time.Hour}).Enqueue(ctx, w.c, 1)
			if err != nil || isRetry {
				return err
			}
			return cancel(ctx, job)
		}, func() { isRetry = true })
		w.wantStatus(job, statusPending)
	}
}
