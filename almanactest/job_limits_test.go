package almanactest_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

// limitsAmong returns the headers that limit a job.
func limitsAmong(headers []client.Header) string {
	var limits []string
	for _, h := range headers {
		if h.Name == "almanac-attempts" || h.Name == "almanac-expires-ms" {
			limits = append(limits, fmt.Sprintf("%s=%s", strings.TrimPrefix(h.Name, "almanac-"), h.Value))
		}
	}
	return strings.Join(limits, " ")
}

func (k *tasks) wantLimits(h client.Handle[int], want string) {
	k.t.Helper()
	stored, _, err := k.c.Events.Get(k.ctx, h.Queue(), h.Event())
	equal(k.t, err, nil)
	equal(k.t, limitsAmong(stored.Headers), want)
}

func TestEnqueueStatesTheLimitsOfAJob(t *testing.T) {
	w := startWorkflows(t)
	task := client.NewTask[int, int](mail, "t", client.TaskOptions{Cron: "@yearly", Expires: time.Minute})
	both := client.EnqueueOptions{Attempts: 3, Expires: time.Hour}
	const want = "attempts=3 expires-ms=3600000"
	w.wantLimits(w.enqueue(task, 0), "") // The task's expiry is only for its cron runs.
	w.wantLimits(w.enqueue(task.Using(both), 0), want)

	var h client.Handle[int]
	must(w.c.Update(w.ctx, func(tx *client.Tx) error {
		o := both
		o.Tx = tx
		h = w.enqueue(task.Using(o), 0)
		return nil
	}))(t)
	w.wantLimits(h, want)
	both.ID = "x"
	w.wantLimits(must(w.workflow.Using(both).SignalOrStart(w.ctx, w.c, "go", 0, 0))(t), want)

	wantError(t, errorOf(task.Using(client.EnqueueOptions{Attempts: 1_000_001}).Enqueue(w.ctx, w.c, 0)), "1,000,000")
	wantError(t, errorOf(task.Using(client.EnqueueOptions{Expires: -1}).Enqueue(w.ctx, w.c, 0)), "negative")
}

func TestExpiryOfATaskNeedsACronRule(t *testing.T) {
	w := startWorkflows(t)
	task := client.NewTask[int, int](mail, "t", client.TaskOptions{Expires: time.Minute})
	wantError(t, errorOf(task.Enqueue(w.ctx, w.c, 0)), "Expires needs a cron rule")
	wantError(t, w.c.Serve(w.ctx, client.ServeOptions{}, task.Handler(zero)), "Expires needs a cron rule")
}

func TestChildrenHaveOnlyTheirOwnLimits(t *testing.T) {
	w := startWorkflows(t)
	child := double.Handler(func(ctx context.Context, _ int) (int, error) {
		w.log("child:" + limitsAmong(client.EventOf(ctx).Headers))
		return 0, nil
	})
	w.serve(child, w.handler(func(flow *client.Flow) error {
		headers := slices.Clone(client.EventOf(flow.Context()).Headers)
		forwarded := slices.DeleteFunc(headers, func(h client.Header) bool { return h.Name == "task" })
		o := client.EnqueueOptions{Headers: forwarded, Attempts: 2}
		return errorOf(double.Using(o).RunChildren(flow, "c", []int{0}))
	}))
	h := must(w.workflow.Using(client.EnqueueOptions{Attempts: 7, Expires: day}).Enqueue(w.ctx, w.c, 0))(t)
	for w.AdvanceHandle(h).Status == snoozed {
	}
	w.wantResult(h, 1)
	w.wantEffects("child:attempts=2")
}

func TestAttemptsOfAJobReplaceThoseOfItsTask(t *testing.T) {
	w := startWorkflows(t)
	task := client.NewTask[int, int](mail, "t", withAttempts(2))
	w.serveLoggingLastAttempt(task.Handler(func(context.Context, int) (int, error) { return 0, errBroken }))
	w.await(w.enqueue(task.Using(client.EnqueueOptions{Attempts: 1}), 0), dead)
	w.wantEffects("final=true")
	w.await(w.enqueue(task.Using(client.EnqueueOptions{Attempts: 3}), 0), dead)
	w.wantEffects("final=false final=false final=true")
}

func TestAttemptsOfAJobApplyToEachStep(t *testing.T) {
	w := startWorkflows(t)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", withAttempts(2))
	w.serve(w.handler(func(flow *client.Flow) error {
		_ = flow.All(w.effect("a", errBroken))
		_ = flow.All(w.effect("b", errBroken, client.StepAttempts(2)))
		return nil
	}))
	for attempts, want := range map[uint32]string{1: "a b", 3: "a a a b b"} {
		w.wantResult(must(w.workflow.Using(client.EnqueueOptions{Attempts: attempts}).Enqueue(w.ctx, w.c, 0))(t), 1)
		w.wantEffects(want)
	}
}

func TestCronRuleFollowsTheExpiryOfItsTask(t *testing.T) {
	w := startWorkflows(t)
	for _, c := range []struct {
		expires time.Duration
		want    string
	}{{time.Hour, "expires-ms=3600000"}, {day, "expires-ms=86400000"}, {0, ""}} {
		task := client.NewTask[int, int](mail, "t", client.TaskOptions{Cron: "@yearly", Expires: c.expires})
		stop := w.serve(task.Handler(zero))
		w.wantResult(w.enqueue(task, 0), 0)
		stop()
		equal(t, limitsAmong(must(w.c.Schedules.Get(w.ctx, "mail", "task.t"))(t).Headers), c.want)
	}
}

func TestLimitsOfAJobAndStatsNeedLevel10(t *testing.T) {
	w := startWorkflows(t)
	level, _ := w.reportLevel()
	level.Store(9)
	wantRefusal := func(err error) {
		t.Helper()
		equal(t, client.ReasonOf(err), client.ReasonUnimplemented)
		wantError(t, err, "needs feature level 10, but the cluster has 9")
	}
	limited := double.Using(client.EnqueueOptions{Attempts: 1})
	wantRefusal(errorOf(limited.Enqueue(w.ctx, w.c, 0)))
	wantRefusal(errorOf(w.c.Update(w.ctx, func(tx *client.Tx) error {
		return errorOf(double.Using(client.EnqueueOptions{Expires: day, Tx: tx}).Enqueue(w.ctx, w.c, 0))
	})))
	raw := client.NewEvent{Headers: []client.Header{{Name: "almanac-attempts", Value: []byte("1")}}}
	wantRefusal(w.c.Events.Publisher("mail", client.PublisherOptions{}).Publish(w.ctx, raw, nil))
	wantRefusal(errorOf(mail.Stats(w.ctx, w.c)))
	cron := client.NewTask[int, int](mail, "t", client.TaskOptions{Cron: "@yearly", Expires: day})
	wantError(t, w.c.Serve(w.ctx, client.ServeOptions{}, cron.Handler(zero)), "needs feature level 10")
	parent := w.run(func(flow *client.Flow) error { return errorOf(limited.RunChildren(flow, "c", []int{0})) }, doubler)
	equal(t, strings.Contains(w.await(parent, backoff).Error, "needs feature level 10"), true)
	w.wantCount(mail.Jobs(client.StatusReady, client.StatusRunning).WithTask("double"), 0)

	var row []any
	outbox := func(_ context.Context, _ string, args ...any) error {
		row = args
		return nil
	}
	w.enqueue(double.Using(client.EnqueueOptions{Attempts: 1, Expires: time.Second, Database: outbox}), 0)
	equal(t, row[len(row)-1], `{"almanac-attempts":"1","almanac-expires-ms":"1000","task":"double"}`)

	level.Store(10)
	w.wantResult(w.enqueue(limited, 2), 4)
}
