package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func (k *tasks) list(s client.JobSelection) (jobs []client.ListedJob) {
	k.t.Helper()
	for job, err := range s.List(k.ctx, k.c) {
		jobs = append(jobs, must(job, err)(k.t))
	}
	return jobs
}

func (k *tasks) wantCount(s client.JobSelection, want uint64) {
	k.t.Helper()
	equal(k.t, must(s.Count(k.ctx, k.c))(k.t), want)
}

func TestPauseAndLimitsSurviveAWorkerThatStatesNone(t *testing.T) {
	w := startWorkflows(t)
	wantPolicy := func(want string) {
		t.Helper()
		p := w.policy()
		equal(t, fmt.Sprint(p.GetPaused(), p.GetRateEvents(), p.GetMaxInFlight(), p.GetKeyInFlight()), want)
	}
	equal(t, mail.Pause(w.ctx, w.c), nil) // The queue does not exist yet.
	equal(t, w.policy().GetMaxAttempts(), 36)
	equal(t, mail.SetLimits(w.ctx, w.c, client.QueueLimits{Rate: 500, MaxInFlight: 3}), nil)
	equal(t, mail.SetLimits(w.ctx, w.c, client.QueueLimits{KeyInFlight: 2}), nil)
	wantPolicy("true 500 3 2")

	h := w.enqueue(double, 1)
	stating := client.NewQueue("mail", client.QueueOptions{MaxInFlight: 9})
	started := client.NewTask[int, int](client.NewQueue("later", client.QueueOptions{}), "t", client.TaskOptions{})
	w.serve(client.NewTask[int, int](stating, "double", client.TaskOptions{}).Handler(zero), started.Handler(zero))
	w.wantResult(w.enqueue(started, 0), 0)
	wantPolicy("true 500 9 2")
	w.wantCount(mail.Jobs(client.StatusReady), 1)

	equal(t, mail.SetLimits(w.ctx, w.c, client.QueueLimits{Rate: client.NoLimit, KeyInFlight: client.NoLimit}), nil)
	equal(t, mail.Resume(w.ctx, w.c), nil)
	wantPolicy("false 0 9 0")
	w.wantResult(h, 0)

	wantError(t, mail.SetLimits(w.ctx, w.c, client.QueueLimits{}), "must not be 0")
	for _, l := range []client.QueueLimits{{Rate: math.NaN()}, {Rate: math.Inf(1)}, {MaxInFlight: -2}, {KeyInFlight: -2}} {
		wantError(t, mail.SetLimits(w.ctx, w.c, l), "out of range")
	}
}

func TestJobsOfAMissingQueueAreEmptyAndCreateNothing(t *testing.T) {
	w := startWorkflows(t)
	selected := mail.Jobs(client.StatusDead)
	w.wantCount(selected, 0)
	equal(t, len(w.list(selected)), 0)
	ready := mail.Jobs(client.StatusReady)
	for _, change := range []func(context.Context, *client.Client) (client.JobsChanged, error){
		selected.Retry, selected.Delete, ready.Cancel, ready.ForceCancel,
	} {
		equal(t, must(change(w.ctx, w.c))(t).Changed, 0)
	}
	equal(t, client.ReasonOf(errorOf(w.c.Events.DescribeTopic(w.ctx, "mail"))), client.ReasonNotFound)
}

func TestJobsOfATopicWithoutTheGroupAreNotReportedAsNone(t *testing.T) {
	w := startWorkflows(t)
	must(w.c.Events.CreateTopic(w.ctx, "mail", client.TopicOptions{}))(t)
	must(w.c.Events.Publish(w.ctx, "mail", client.NewEvent{Delay: time.Hour}))(t)
	pending := mail.Jobs(client.StatusPending)
	var listed error
	for _, err := range pending.List(w.ctx, w.c) {
		listed = err
	}
	for _, err := range []error{listed, errorOf(pending.Count(w.ctx, w.c)), errorOf(pending.Cancel(w.ctx, w.c))} {
		equal(t, client.ReasonOf(err), client.ReasonNotFound)
	}
	equal(t, must(mail.Stats(w.ctx, w.c))(t).Pending, 1)
}

func TestJobsCancelRefusesDeadJobs(t *testing.T) {
	w := startWorkflows(t)
	selected := mail.Jobs(client.StatusReady, client.StatusDead)
	for _, err := range []error{errorOf(selected.Cancel(w.ctx, w.c)), errorOf(selected.ForceCancel(w.ctx, w.c))} {
		e, ok := errors.AsType[*client.Error](err)
		if !ok || e.Reason != client.ReasonInvalid || !strings.Contains(e.Remedy, "Delete") {
			t.Errorf("got %v, want a refusal that names Delete", err)
		}
	}
}

func TestJobsSelectByStatusTaskAndKey(t *testing.T) {
	w := startWorkflows(t)
	other := client.NewTask[int, int](mail, "other", client.TaskOptions{})
	target := w.enqueue(double.Using(client.EnqueueOptions{ID: "x", Key: "ada", Delay: time.Hour}), 17)
	w.enqueue(double.Using(client.EnqueueOptions{Key: "ada"}), 0)
	w.enqueue(double.Using(client.EnqueueOptions{Key: "bob", Delay: time.Hour}), 0)
	w.enqueue(other.Using(client.EnqueueOptions{Key: "ada", Delay: time.Hour}), 0)
	pending := mail.Jobs(client.StatusPending)
	selected := pending.WithKey("ada").WithTask("double")
	jobs := w.list(selected)
	if len(jobs) != 1 {
		t.Fatalf("got %v", jobs)
	}
	job := jobs[0]
	equal(t, fmt.Sprint([]any{job.ID, job.Key, job.Task, job.Status}), "[x ada double pending]")
	equal(t, must(job.Argument[int]())(t), 17)
	equal(t, must(w.c.Records.State(w.ctx, "mail", client.QueueGroup, job.Event))(t).Next, job.Due)

	wantError(t, errorOf(pending.WithKey("").Cancel(w.ctx, w.c)), "WithKey must not be empty")
	wantError(t, errorOf(pending.WithTask("").Cancel(w.ctx, w.c)), "WithTask must not be empty")
	wantError(t, errorOf(mail.Jobs().Cancel(w.ctx, w.c)), "cannot select")
	wantError(t, errorOf(pending.Delete(w.ctx, w.c)), `Delete cannot select the statuses ["pending"]`)
	w.wantCount(pending, 3)

	equal(t, must(selected.Cancel(w.ctx, w.c))(t).Changed, 1)
	wantJobError(t, errorOf(target.Result(w.ctx)), cancelled)
	w.wantCount(mail.Jobs(client.StatusPending, client.StatusReady), 3)
}

func TestJobsRetryAndDeleteDeadJobsOfOneKey(t *testing.T) {
	w := startWorkflows(t)
	var cured atomic.Bool
	w.serve(double.Handler(func(context.Context, int) (int, error) {
		if cured.Load() {
			return 1, nil
		}
		return 0, client.GiveUp(errBroken)
	}))
	var handles []client.Handle[int]
	for _, key := range []string{"a", "b", "c"} {
		handles = append(handles, w.enqueue(double.Using(client.EnqueueOptions{Key: key}), 0))
		w.await(handles[len(handles)-1], dead)
	}
	cured.Store(true)
	selected := mail.Jobs(client.StatusDead)
	equal(t, must(selected.WithKey("a").Retry(w.ctx, w.c))(t).Changed, 1)
	w.wantResult(handles[0], 1)
	equal(t, must(selected.WithKey("b").Delete(w.ctx, w.c))(t).Changed, 1)
	left := w.list(selected)
	equal(t, fmt.Sprint([]any{len(left), left[0].Key, left[0].Error, left[0].Ended.IsZero()}), "[1 c broken false]")
	equal(t, w.list(mail.Jobs(client.StatusSucceeded))[0].Key, "a")
}

func TestJobsCancelAsksWorkflowsUnlessForced(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		err := flow.Sleep("nap", time.Hour)
		_ = flow.All(w.effect("cleanup", errBroken, client.NotCancellable()))
		return err
	})
	w.await(h, snoozed)
	asked := must(mail.Jobs(client.StatusSnoozed).WithTask("flow").Cancel(w.ctx, w.c))(t)
	equal(t, fmt.Sprint(asked.Changed, asked.Cancelling), "0 1")
	w.await(h, backoff)
	equal(t, must(h.State(w.ctx))(t).Cancelling, true)
	equal(t, must(mail.Jobs(client.StatusBackoff).ForceCancel(w.ctx, w.c))(t).Changed, 1)
	w.await(h, cancelled)
}

func TestServeSharesItsSlotsByWeight(t *testing.T) {
	w := startWorkflows(t)
	reports := client.NewQueue("reports", client.QueueOptions{})
	report := client.NewTask[int, int](reports, "t", client.TaskOptions{})
	var started atomic.Int32
	rank := func(context.Context, int) (int, error) { return int(started.Add(1)), nil }
	serve := func(ctx context.Context, weights map[*client.Queue]float64) error {
		return w.c.Serve(ctx, client.ServeOptions{Weights: weights}, report.Handler(rank), double.Handler(rank))
	}
	for _, weight := range []float64{0, -1, math.NaN(), math.Inf(1)} {
		wantError(t, serve(w.ctx, map[*client.Queue]float64{mail: 1, reports: weight}), "positive and finite")
	}
	unserved := client.NewQueue("other", client.QueueOptions{})
	wantError(t, serve(w.ctx, map[*client.Queue]float64{mail: 1}), `"reports" has no weight`)
	wantError(t, serve(w.ctx, map[*client.Queue]float64{mail: 1, reports: 1, unserved: 1}), "no handler")

	must(double.EnqueueAll(w.ctx, w.c, make([]int, 200)))(t)
	handles := must(report.EnqueueAll(w.ctx, w.c, make([]int, 40)))(t)
	background(t, func(ctx context.Context) error { return serve(ctx, map[*client.Queue]float64{mail: 4, reports: 1}) })
	var ranks []int
	for _, h := range handles {
		ranks = append(ranks, must(h.Result(w.ctx))(t))
	}
	// The weights yield 200, the handlers' order 40, and alternation 80. A late delivery lets a few
	// jobs pass, so the exact proportions are tested in simulated time.
	if last := slices.Max(ranks); last < 100 {
		t.Errorf("the reports had the ranks %v", ranks)
	}
}
