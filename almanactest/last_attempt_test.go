package almanactest_test

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func (w *workflows) logLastAttempt(ctx context.Context) {
	w.log(fmt.Sprint(client.EventOf(ctx).LastAttempt()))
}

// serveLoggingLastAttempt starts a worker whose middleware logs LastAttempt after each error.
func (w *workflows) serveLoggingLastAttempt(h client.TaskHandler, inner ...client.Middleware) {
	log := func(ctx context.Context, e *client.Event, next func(context.Context) error) error {
		err := next(ctx)
		if err != nil {
			w.log(fmt.Sprint("final=", e.LastAttempt()))
		}
		return err
	}
	o := client.ServeOptions{Middleware: append([]client.Middleware{log}, inner...)}
	background(w.t, func(ctx context.Context) error { return w.c.Serve(ctx, o, h) })
}

func withAttempts(n uint32) client.TaskOptions {
	return client.TaskOptions{Attempts: n, Backoff: time.Millisecond}
}

func TestLastAttemptFollowsTheCountThatAStepResets(t *testing.T) {
	w := startWorkflows(t)
	task := client.NewTask[int, int](mail, "task", withAttempts(2))
	w.serveLoggingLastAttempt(task.Handler(func(ctx context.Context, _ int) (int, error) {
		if client.EventOf(ctx).Failures == 1 { // Only the first such attempt stores the step.
			equal(t, errorOf(client.Step(ctx, "step", constant(1))), nil)
		}
		w.logLastAttempt(ctx)
		return 0, errBroken
	}))
	w.await(w.enqueue(task, 0), almanacv1.JobStatus_JOB_STATUS_DEAD)
	w.wantEffects("false final=false false final=false true final=true")
}

func TestLastAttemptStaysFinalAfterAStep(t *testing.T) {
	w := startWorkflows(t)
	task := client.NewTask[int, int](mail, "task", withAttempts(2))
	w.serveLoggingLastAttempt(task.Handler(func(ctx context.Context, _ int) (int, error) {
		if client.EventOf(ctx).LastAttempt() {
			equal(t, errorOf(client.Step(ctx, "mark", constant(1))), nil)
		}
		w.logLastAttempt(ctx)
		return 0, errBroken
	}))
	w.await(w.enqueue(task, 0), almanacv1.JobStatus_JOB_STATUS_DEAD)
	w.wantEffects("false final=false true final=true")
}

func TestLastAttemptInMiddlewareDependsOnTheError(t *testing.T) {
	const (
		dead    = almanacv1.JobStatus_JOB_STATUS_DEAD
		snoozed = almanacv1.JobStatus_JOB_STATUS_SNOOZED
		backoff = almanacv1.JobStatus_JOB_STATUS_BACKOFF
	)
	giveUp := func(context.Context) error { return client.GiveUp(errBroken) }
	for name, test := range map[string]struct {
		options client.TaskOptions
		run     func(context.Context) error
		want    almanacv1.JobStatus
	}{
		"give up": {withAttempts(9), giveUp, dead},
		"misuse":  {withAttempts(9), repeatName, dead},
		"snooze":  {withAttempts(1), func(context.Context) error { return client.Snooze(day) }, snoozed},
		"timeout": {client.TaskOptions{Timeout: time.Millisecond, Backoff: day}, func(ctx context.Context) error {
			<-ctx.Done()
			return giveUp(ctx) // The timeout overrides this.
		}, backoff},
		"late return": {client.TaskOptions{Timeout: time.Millisecond, Attempts: 1}, func(ctx context.Context) error {
			<-ctx.Done()
			return nil
		}, dead},
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			task := client.NewTask[int, int](mail, "task", test.options)
			w.serveLoggingLastAttempt(task.Handler(func(ctx context.Context, _ int) (int, error) { return 0, test.run(ctx) }))
			w.await(w.enqueue(task, 0), test.want)
			w.wantEffects(fmt.Sprint("final=", test.want == dead))
		})
	}
}

func TestLastAttemptSeesTheErrorOfAnInnerMiddleware(t *testing.T) {
	w := startWorkflows(t)
	w.serveLoggingLastAttempt(doubler, func(context.Context, *client.Event, func(context.Context) error) error {
		return client.GiveUp(errBroken)
	})
	w.await(w.enqueue(double, 0), almanacv1.JobStatus_JOB_STATUS_DEAD)
	w.wantEffects("final=true")
}

func TestLastAttemptOfAWorkflow(t *testing.T) {
	w := startWorkflows(t)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", withAttempts(2))
	w.serveLoggingLastAttempt(w.handler(func(flow *client.Flow) error {
		return errorOf(client.RunStep(flow, "step", func(ctx context.Context) (int, error) {
			w.logLastAttempt(ctx)
			return 0, errBroken
		}))
	}))
	w.await(w.start(), almanacv1.JobStatus_JOB_STATUS_DEAD)
	w.wantEffects("false final=false true final=true")
}

func TestLastAttemptIsFalseForAWorkflowThatWaitsOrIsCancelled(t *testing.T) {
	w := startWorkflows(t)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", withAttempts(1))
	w.serveLoggingLastAttempt(w.handler(func(flow *client.Flow) error { return flow.Sleep("sleep", day) }))
	h := w.start()
	w.await(h, almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	must(h.Cancel(w.ctx))(t)
	w.await(h, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	w.mu.Lock()
	defer w.mu.Unlock()
	// The number of attempts can vary, because a cancel may meet the end of the suspension.
	equal(t, strings.Join(slices.Compact(w.effects), " "), "final=false")
}

// lastAttemptLog logs the attribute "last_attempt" of each line that has one.
type lastAttemptLog struct{ *workflows }

func (l lastAttemptLog) Write(line []byte) (int, error) {
	if _, rest, found := strings.Cut(string(line), "last_attempt="); found {
		l.log("logged=" + strings.Fields(rest)[0])
	}
	return len(line), nil
}

func TestLastAttemptOfWorkUsesTheStatedPolicy(t *testing.T) {
	w := startWorkflows(t)
	c := connect(t, w.Server, client.Options{Logger: slog.New(slog.NewTextHandler(lastAttemptLog{w}, nil))})
	must(c.Events.CreateTopic(w.ctx, "plain", client.TopicOptions{}))(t)
	must(c.Events.Publish(w.ctx, "plain", client.NewEvent{MessageID: "a"}))(t)
	o := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{
		Topic: "plain", Group: client.QueueGroup,
		Policy: &almanacv1.GroupPolicy{MaxAttempts: new(uint32(2)), BackoffMs: new(int64(1))},
	}}
	background(t, func(ctx context.Context) error {
		return c.Events.Work(ctx, o, func(ctx context.Context, _ *client.Event) error {
			w.logLastAttempt(ctx)
			return errBroken
		})
	})
	w.await(must(client.ParseHandle[int](c, "plain/a"))(t), almanacv1.JobStatus_JOB_STATUS_DEAD)
	w.wantEffects("false logged=false true logged=true")
}
