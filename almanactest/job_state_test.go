package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func (k *tasks) state(h client.Handle[int]) client.JobState {
	k.t.Helper()
	return must(h.State(k.ctx))(k.t)
}

func TestStateShowsAttemptsAndWhyAJobWaits(t *testing.T) {
	w := startWorkflows(t)
	equal(t, w.state(must(client.ParseHandle[int](w.c, "mail/x"))(t)).Status, client.StatusUnknown)
	h := w.enqueue(double.Using(client.EnqueueOptions{Delay: time.Hour}), 0)
	equal(t, w.state(h).WaitsFor, client.WaitsForDueTime)
	w.Advance(time.Hour)
	equal(t, w.state(h).WaitsFor, client.WaitsForNoWorker)
	equal(t, mail.Pause(w.ctx, w.c), nil)
	equal(t, w.state(h).WaitsFor, client.WaitsForPause)
	equal(t, mail.Resume(w.ctx, w.c), nil)

	w.serve(double.Handler(func(ctx context.Context, _ int) (int, error) {
		if client.EventOf(ctx).Failures == 0 {
			return 0, client.Retry(day, errBroken)
		}
		return 0, nil
	}))
	w.await(h, backoff)
	equal(t, w.state(h).WaitsFor, client.WaitsForBackoff)
	w.AdvanceHandle(h)
	state := w.state(h)
	equal(t, state.Status, client.StatusSucceeded)
	equal(t, state.WaitsFor, "")
	if len(state.Attempts) != 2 {
		t.Fatalf("got the attempts %+v", state.Attempts)
	}
	failed, last := state.Attempts[0], state.Attempts[1]
	equal(t, failed.Outcome, client.AttemptFailed)
	equal(t, failed.Error, "broken")
	equal(t, last.Outcome, client.AttemptSucceeded)
	for _, a := range state.Attempts {
		equal(t, a.Worker, fmt.Sprintf("%s:%d", must(os.Hostname())(t), os.Getpid()))
		equal(t, a.Started.IsZero() || a.Ended.IsZero(), false)
	}
	equal(t, last.Started.After(failed.Ended), true)
}

func TestStatsCountEachStatusAndCreateNothing(t *testing.T) {
	w := startWorkflows(t)
	none := client.QueueLimits{Rate: client.NoLimit, MaxInFlight: client.NoLimit, KeyInFlight: client.NoLimit}
	equal(t, must(mail.Stats(w.ctx, w.c))(t), client.QueueStats{Limits: none})
	equal(t, client.ReasonOf(errorOf(w.c.Events.DescribeTopic(w.ctx, "mail"))), client.ReasonNotFound)

	outcomes := []error{client.GiveUp(errBroken), client.Retry(day, errBroken), client.Snooze(day)}
	stop := w.serve(double.Handler(func(_ context.Context, n int) (int, error) { return 0, outcomes[n] }))
	w.await(w.enqueue(double, 0), dead)
	w.await(w.enqueue(double, 1), backoff)
	w.await(w.enqueue(double, 2), snoozed)
	stop()
	must(double.EnqueueAll(w.ctx, w.c, make([]int, 3)))(t)
	must(double.Using(client.EnqueueOptions{Delay: day}).EnqueueAll(w.ctx, w.c, make([]int, 4)))(t)
	limits := client.QueueLimits{Rate: 0.5, MaxInFlight: 7, KeyInFlight: client.NoLimit}
	equal(t, errors.Join(mail.SetLimits(w.ctx, w.c, limits), mail.Pause(w.ctx, w.c)), nil)
	w.Advance(time.Hour)
	got := must(mail.Stats(w.ctx, w.c))(t)
	got.OldestReady = got.OldestReady.Round(time.Hour)
	equal(t, got, client.QueueStats{
		Pending: 4, Ready: 3, Delayed: 2, Dead: 1, OldestReady: time.Hour, Paused: true, Limits: limits,
	})
}

func wantExpired(t *testing.T, err error) {
	t.Helper()
	wantJobError(t, err, cancelled)
	if e, ok := errors.AsType[*client.JobError](err); !ok || !e.Expired || !strings.Contains(e.Error(), "expired") {
		t.Errorf("got %v, want an expired job", err)
	}
}

func TestExpiredJobEndsWithoutRunning(t *testing.T) {
	w := startWorkflows(t)
	late := w.enqueue(double.Using(client.EnqueueOptions{ID: "late", Expires: time.Hour}), 1)
	timely := w.enqueue(double.Using(client.EnqueueOptions{Delay: 2 * time.Hour, Expires: time.Hour}), 2)
	w.Advance(2 * time.Hour)
	w.serve(double.Handler(func(_ context.Context, n int) (int, error) {
		w.log(fmt.Sprint(n))
		return n, nil
	}))
	wantExpired(t, errorOf(late.Result(w.ctx)))
	w.wantResult(timely, 2)
	w.wantEffects("2")
	state := w.state(late)
	equal(t, state.Status, client.StatusCancelled)
	equal(t, state.Expired, true)
	listed := w.list(mail.Jobs(client.StatusExpired))
	if len(listed) != 1 || listed[0].ID != "late" || listed[0].Status != client.StatusExpired {
		t.Errorf("got the expired jobs %+v", listed)
	}
}

func TestLateJobIsDeadIfItHasFailedAndExpiredIfItHasSnoozed(t *testing.T) {
	w := startWorkflows(t)
	outcomes := []error{client.Retry(day, errBroken), client.Snooze(2 * time.Hour)}
	w.serve(double.Handler(func(_ context.Context, n int) (int, error) { return 0, outcomes[n] }))
	expiring := double.Using(client.EnqueueOptions{Expires: time.Hour})
	failed, postponed := w.enqueue(expiring, 0), w.enqueue(expiring, 1)
	equal(t, w.await(failed, dead).Error, "expired before its next attempt: broken")
	equal(t, w.state(failed).Expired, false)
	for w.AdvanceHandle(postponed).Status == snoozed {
	}
	wantError(t, errorOf(postponed.Result(w.ctx)), "expired before its next attempt could start")
}

func TestParentSeesThatItsChildHasExpiredAlsoInAReplay(t *testing.T) {
	w := startWorkflows(t)
	child := client.NewTask[int, int](client.NewQueue("other", client.QueueOptions{}), "t", client.TaskOptions{})
	h := w.run(func(flow *client.Flow) error {
		children, err := child.Using(client.EnqueueOptions{Expires: time.Hour}).RunChildren(flow, "c", []int{0})
		if err != nil {
			return err
		}
		wantExpired(t, children[0].Err)
		return flow.Sleep("replay", time.Hour)
	})
	w.await(h, snoozed)
	w.Advance(2 * time.Hour)
	w.serve(child.Handler(zero))
	for w.AdvanceHandle(h).Status == snoozed {
	}
	w.wantResult(h, 1)
}

func TestAttemptsOfAJobExceedTheLimitsOfItsGroup(t *testing.T) {
	j := startJobs(t) // The group allows 5 failures and 20 deliveries.
	attempts := []client.Header{{Name: "almanac-attempts", Value: []byte("22")}}
	must(j.c.Events.Publish(j.ctx, "jobs", client.NewEvent{MessageID: "a", Headers: attempts}))(t)
	j.work(1, func(_ context.Context, e *client.Event) (string, error) {
		if e.LastAttempt() {
			return fmt.Sprint(e.Failures), nil
		}
		return "", client.Retry(0, errBroken)
	})
	j.wantResult("a", "21")
}
