package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

const (
	statusPending   = almanacv1.JobStatus_JOB_STATUS_PENDING
	statusCancelled = almanacv1.JobStatus_JOB_STATUS_CANCELLED
)

func bareID(id string) client.EventRef { return client.EventRef{MessageID: id} }

func (w *workflows) enqueueLater(id, key string) client.Handle[int] {
	return w.enqueue(double.Using(client.EnqueueOptions{ID: id, Key: key, Delay: time.Hour}), 1)
}

func (w *workflows) wantStatus(h client.Handle[int], want almanacv1.JobStatus) {
	w.t.Helper()
	equal(w.t, must(h.Describe(w.ctx))(w.t).Status, want)
}

func (w *workflows) inTransaction(f func(*client.Tx) error) error {
	return errorOf(w.c.Update(w.ctx, f))
}

// callsByID returns every change and read that takes a reference, except for waits and retries.
func (w *workflows) callsByID(ref client.EventRef) []func() error {
	to := client.NewEvent{Delay: 2 * time.Hour}
	return []func() error{
		func() error {
			_, _, err := w.c.Events.Get(w.ctx, "mail", ref)
			return err
		},
		func() error { return errorOf(w.c.Events.Reschedule(w.ctx, "mail", ref, to)) },
		func() error { return errorOf(w.c.Events.SendSignal(w.ctx, "mail", ref, "a", nil)) },
		func() error {
			return w.inTransaction(func(tx *client.Tx) error { return tx.Reschedule("mail", ref, to) })
		},
		func() error {
			return w.inTransaction(func(tx *client.Tx) error { return tx.SendSignal("mail", ref, "b", nil) })
		},
		func() error {
			return w.inTransaction(func(tx *client.Tx) error { return tx.CancelIfUnfinished("mail", ref) })
		},
		func() error { return errorOf(w.c.Events.Cancel(w.ctx, "mail", ref)) },
	}
}

func TestBareIDFindsAJobUnderAnyKey(t *testing.T) {
	w := startWorkflows(t)
	for n := range 16 {
		id := fmt.Sprint("pay-", n)
		h := w.enqueueLater(id, fmt.Sprint("customer-", 7*n))
		for i, call := range w.callsByID(bareID(id)) {
			if err := call(); err != nil {
				t.Errorf("call %d for %s: %v", i, id, err)
			}
		}
		w.wantStatus(h, statusCancelled)
		equal(t, must(w.c.Events.Cancel(w.ctx, "mail", bareID(id)))(t)[0].Answer, client.AnswerAlreadyCancelled)
	}
	equal(t, must(w.c.Events.Cancel(w.ctx, "mail", bareID("none")))(t)[0].Answer, client.AnswerNotFound)
}

func TestBareIDRetriesAndAwaitsJobs(t *testing.T) {
	w := startWorkflows(t)
	var failed sync.Map
	w.serve(double.Handler(func(_ context.Context, n int) (int, error) {
		if _, again := failed.LoadOrStore(n, true); !again {
			return 0, client.GiveUp(errBroken)
		}
		return 2 * n, nil
	}))
	for n := range 8 {
		o := client.EnqueueOptions{ID: fmt.Sprint(n), Key: fmt.Sprint("key-", n)}
		w.await(w.enqueue(double.Using(o), n), almanacv1.JobStatus_JOB_STATUS_DEAD)
	}
	w.enqueueLater("shared", "a")
	w.enqueueLater("shared", "b")
	var waits sync.WaitGroup
	for n := range 8 {
		ref := bareID(fmt.Sprint(n))
		equal(t, w.c.Jobs.Retry(w.ctx, "mail", client.QueueGroup, ref), nil)
		waits.Go(func() {
			got, err := client.Result[int](w.ctx, w.c, "mail", client.QueueGroup, ref)
			equal(t, fmt.Sprint(got, err), fmt.Sprint(2*n, nil))
		})
		waits.Go(func() { // A refused reference must not fail the waits that share its poll.
			_, err := client.Result[int](w.ctx, w.c, "mail", client.QueueGroup, bareID("shared"))
			wantError(t, err, "names several jobs")
		})
	}
	waits.Wait()
}

func TestBareIDRefusesSeveralMatchesAndPrefersNoKey(t *testing.T) {
	w := startWorkflows(t)
	ann, bob := w.enqueueLater("report", "ann"), w.enqueueLater("report", "bob")
	for _, call := range w.callsByID(bareID("report")) {
		wantError(t, call(), "names several jobs")
	}
	other := w.enqueueLater("other", "ann")
	_, err := w.c.Events.Cancel(w.ctx, "mail", bareID("other"), bareID("report"))
	equal(t, client.ReasonOf(err), client.ReasonInvalid)
	err = w.inTransaction(func(tx *client.Tx) error {
		tx.Put([]byte("paid"), nil)
		return errors.Join(tx.CancelIfUnfinished("mail", bareID("other")), tx.Cancel("mail", bareID("report")))
	})
	e, _ := errors.AsType[*client.Error](err)
	equal(t, fmt.Sprint(e.Refused.Call, e.Refused.Reason), fmt.Sprint(1, client.ReasonInvalid))
	equal(t, must(w.c.KV.Get(w.ctx, []byte("paid")))(t), nil)

	keyless := w.enqueueLater("report", "")
	must(w.c.Events.Cancel(w.ctx, "mail", bareID("report")))(t)
	w.wantStatus(keyless, statusCancelled)
	for _, h := range []client.Handle[int]{ann, bob, other} {
		w.wantStatus(h, statusPending)
	}
}

func TestHandleNeverSearches(t *testing.T) {
	w := startWorkflows(t)
	for n := range 16 { // Some of the keys are in the partition of their ID.
		id := fmt.Sprint(n)
		foreign := w.enqueueLater(id, fmt.Sprint("tenant-", n*n))
		h := must(client.ParseHandle[int](w.c, "mail/"+id))(t)
		w.wantStatus(h, almanacv1.JobStatus_JOB_STATUS_UNKNOWN)
		equal(t, must(h.Cancel(w.ctx))(t), client.AnswerNotFound)
		equal(t, client.ReasonOf(errorOf(h.SendSignal(w.ctx, "a", nil))), client.ReasonNotFound)
		equal(t, w.inTransaction(func(tx *client.Tx) error { return tx.CancelIfUnfinished("mail", h.Event()) }), nil)

		// This is how a client of 0.5.0 sends a handle.
		old := &almanacv1.RecordsDescribeRequest{
			Topic: "mail", Group: client.QueueGroup, Event: &almanacv1.EventRef{MessageId: id},
		}
		equal(t, must(w.c.Records.Describe(w.ctx, old))(t).Status, almanacv1.JobStatus_JOB_STATUS_UNKNOWN)
		w.wantStatus(foreign, statusPending)
	}
}

func TestRetryOfABareCancelReachesNoOtherJob(t *testing.T) {
	w := startWorkflows(t)
	var afterLoss atomic.Pointer[func()]
	w.intercept(func(request, _ any, send func() error) error {
		err := send()
		if _, ok := request.(*almanacv1.EventsCancelRequest); !ok {
			return err
		}
		if f := afterLoss.Swap(nil); f != nil {
			(*f)()
			return status.Error(codes.Unavailable, "the response is lost")
		}
		return err
	})
	cancelWithLoss := func(ctx context.Context, id, newKey string) ([]client.EventChange, error) {
		first := w.enqueueLater(id, "ann")
		var second client.Handle[int]
		afterLoss.Store(new(func() {
			w.wantStatus(first, statusCancelled)
			second = w.enqueueLater(id, newKey)
		}))
		changes, err := w.c.Events.Cancel(ctx, "mail", bareID(id))
		w.wantStatus(second, statusPending)
		return changes, err
	}
	equal(t, must(cancelWithLoss(w.ctx, "same key", "ann"))(t)[0].Answer, client.AnswerCancelled)
	for _, key := range []string{"", "bob"} {
		ctx, cancel := context.WithTimeout(w.ctx, 2*time.Second)
		_, err := cancelWithLoss(ctx, "another key: "+key, key)
		cancel()
		equal(t, client.ReasonOf(err), client.ReasonUnknownOutcome)
	}
}

// runStepTwice runs a task's step again after it has failed once.
func (w *workflows) runStepTwice(step func(context.Context) error, between func()) {
	parent := client.NewTask[int, int](mail, "parent", client.TaskOptions{Backoff: time.Minute})
	var runs atomic.Int32
	stop := w.serve(parent.Handler(func(ctx context.Context, _ int) (int, error) {
		return client.Step(ctx, "enqueue", func(ctx context.Context) (int, error) {
			if err := step(ctx); err != nil {
				return 0, client.GiveUp(err)
			}
			if runs.Add(1) == 1 {
				between()
				return 0, errBroken
			}
			return 1, nil
		})
	}))
	defer stop()
	h := w.enqueue(parent, 0)
	w.advance(h)
	w.wantResult(h, 1)
}

func TestRepeatedStepDoesNotReviveACancelledJob(t *testing.T) {
	w := startWorkflows(t)
	for _, o := range []client.EnqueueOptions{
		{ID: "plain"}, {ID: "replace", Replace: true}, {ID: "unique", Unique: client.UniqueWhileUnfinished},
	} {
		o.Delay = 24 * time.Hour
		renew := double.Using(o)
		h := must(client.ParseHandle[int](w.c, "mail/"+o.ID))(t)
		w.runStepTwice(
			func(ctx context.Context) error {
				return errors.Join(errorOf(renew.Enqueue(ctx, w.c, 1)), errorOf(renew.Enqueue(ctx, w.c, 2)))
			},
			func() { equal(t, errorOf(h.Cancel(w.ctx)), nil) })
		w.wantStatus(h, statusCancelled)
		equal(t, w.enqueue(renew, 1).Duplicate(), false)
	}
}

func TestRepeatedStepSignalsANewWorkflowAfterACancel(t *testing.T) {
	w := startWorkflows(t)
	tomorrow := chat.Using(client.EnqueueOptions{ID: "chat", Delay: 24 * time.Hour})
	var h client.Handle[[]int]
	w.runStepTwice(
		func(ctx context.Context) (err error) {
			h, err = tomorrow.SignalOrStart(ctx, w.c, "message", 1, 0)
			return err
		},
		func() { equal(t, errorOf(h.Cancel(w.ctx)), nil) })
	equal(t, h.Duplicate(), false)
}

func TestRepeatedStepCanCancelAndEnqueue(t *testing.T) {
	w := startWorkflows(t)
	for id, cancel := range map[string]func(context.Context, client.EventRef) error{
		"alone": func(ctx context.Context, ref client.EventRef) error {
			return errorOf(w.c.Events.Cancel(ctx, "mail", ref))
		},
		"in a transaction": func(ctx context.Context, ref client.EventRef) error {
			return errorOf(w.c.Update(ctx, func(tx *client.Tx) error { return tx.CancelIfUnfinished("mail", ref) }))
		},
	} {
		renew := double.Using(client.EnqueueOptions{ID: id, Delay: 24 * time.Hour})
		w.runStepTwice(func(ctx context.Context) error {
			return errors.Join(cancel(ctx, bareID(id)), errorOf(renew.Enqueue(ctx, w.c, 1)))
		}, func() {})
		equal(t, errorOf(w.c.Events.Reschedule(w.ctx, "mail", bareID(id), client.NewEvent{})), nil)
		stop := w.serve(doubler)
		equal(t, must(client.Result[int](w.ctx, w.c, "mail", client.QueueGroup, bareID(id)))(t), 2)
		stop()
	}
}
