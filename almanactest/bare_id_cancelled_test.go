package almanactest_test

import (
	"context"
	"testing"

	"github.com/almanacdb/almanac/client"
)

func TestCancelledJobHidesNoOtherFromABareID(t *testing.T) {
	w := startWorkflows(t)
	for _, key := range []string{"", "ann"} {
		id := "after " + key
		must(w.enqueueLater(id, key).Cancel(w.ctx))(t)
		live := w.enqueueLater(id, "bob")
		calls := w.callsByID(bareID(id))
		for i, call := range calls[:len(calls)-1] { // The last call is a second cancel.
			if err := call(); err != nil {
				t.Errorf("call %d for %q: %v", i, id, err)
			}
		}
		w.wantStatus(live, statusCancelled)
	}
}

func TestRepeatedStepCancelsNoOtherJob(t *testing.T) {
	w := startWorkflows(t)
	for _, key := range []string{"", "bob"} {
		id := "before " + key
		first := w.enqueueLater(id, "ann")
		var second client.Handle[int]
		var alone, inTx error
		w.runStepTwice(func(ctx context.Context) error {
			alone = errorOf(w.c.Events.Cancel(ctx, "mail", bareID(id)))
			inTx = errorOf(w.c.Update(ctx, func(tx *client.Tx) error {
				return tx.CancelIfUnfinished("mail", bareID(id))
			}))
			return nil
		}, func() { second = w.enqueueLater(id, key) })
		wantError(t, alone, "names several jobs")
		wantError(t, inTx, "names several jobs")
		w.wantStatus(first, statusCancelled)
		w.wantStatus(second, statusPending)
	}
}

func TestHandleFromTheOutboxReturnsNoEarlierResult(t *testing.T) {
	w := startWorkflows(t)
	w.serve(doubler)
	w.wantResult(w.enqueue(double.Using(client.EnqueueOptions{ID: "a"}), 1), 2)
	outbox := func(context.Context, string, ...any) error { return nil }
	for _, replace := range []bool{false, true} {
		h := w.enqueue(double.Using(client.EnqueueOptions{ID: "a", Replace: replace, Database: outbox}), 2)
		wantError(t, errorOf(h.Result(w.ctx)), "may name an earlier job")
	}
}
