package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// workflows is a node with one workflow, whose retries wait for an advance, and a log of effects.
type workflows struct {
	*tasks
	workflow client.Workflow[int, int]

	mu      sync.Mutex
	effects []string
}

func startWorkflows(t *testing.T) *workflows {
	t.Parallel()
	w := &workflows{tasks: startTasks(t)}
	w.ctx = poll.Context(t, time.Minute)
	w.workflow = client.NewWorkflow[int, int](mail, "flow", client.TaskOptions{Backoff: time.Hour})
	return w
}

// handler binds the workflow to a function. Its result is 1.
func (w *workflows) handler(f func(*client.Flow) error) client.TaskHandler {
	return w.workflow.Handler(func(flow *client.Flow, _ int) (int, error) { return 1, f(flow) })
}

func (w *workflows) start() client.Handle[int] { return must(w.workflow.Enqueue(w.ctx, w.c, 0))(w.t) }

// run serves a function, and enqueues a job.
func (w *workflows) run(f func(*client.Flow) error, others ...client.TaskHandler) client.Handle[int] {
	w.serve(append(others, w.handler(f))...)
	return w.start()
}

func (w *workflows) log(effect string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.effects = append(w.effects, effect)
}

// effect returns a step that logs its name, and returns err.
func (w *workflows) effect(name string, err error, options ...client.StepOption) *client.ParallelStep {
	return client.NewStep(name, nil, func(context.Context) (int, error) {
		w.log(name)
		return 0, err
	}, options...)
}

// wantEffects checks all effects since its last call.
func (w *workflows) wantEffects(want string) {
	w.t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	equal(w.t, strings.Join(w.effects, " "), want)
	w.effects = nil
}

func (w *workflows) await(h client.Handle[int], want almanacv1.JobStatus) (record *almanacv1.JobRecord) {
	w.t.Helper()
	poll.Until(w.t, 30*time.Second, want.String(), func(context.Context) string {
		record = must(h.Describe(w.ctx))(w.t)
		if record.Status == want {
			return ""
		}
		return record.String()
	})
	return record
}

// intercept replaces w.c with a client whose unary calls go through f.
func (w *workflows) intercept(f func(request, reply any, send func() error) error) {
	option := grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, call grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		return f(request, reply, func() error { return call(ctx, method, request, reply, conn, o...) })
	})
	w.c = connect(w.t, w.Server, client.Options{
		DialOptions: []grpc.DialOption{option}, Warn: func(m string) { w.warnings <- errors.New(m) },
	})
}

var errBroken = errors.New("broken")

func TestWorkflowCompensatesAfterTheLastAttempt(t *testing.T) {
	w := startWorkflows(t)
	cause := fmt.Errorf("no label: %w", &fs.PathError{Op: "open", Path: "x", Err: errBroken})
	h := w.run(func(flow *client.Flow) error {
		err := flow.All(w.effect("ship", cause, client.StepAttempts(3)))
		e, _ := errors.AsType[*client.StepError](err)
		equal(t, *e, client.StepError{Step: "ship", Type: "*fs.PathError", Message: cause.Error()})
		return errors.Join(err, flow.All(w.effect("refund", nil)))
	})
	equal(t, w.AdvanceHandle(h).Error, `no label: open x: broken (in step "ship")`)
	record := w.AdvanceHandle(h)
	equal(t, len(record.Steps), 4) // The retries share one entry.
	wantError(t, errorOf(h.Result(w.ctx)), `"step ship" is permanent`)
	w.redrive()
	w.await(h, dead)
	w.wantEffects("ship ship ship refund")
}

func (w *workflows) redrive() {
	must(w.c.Jobs.Change(w.ctx, &almanacv1.JobsChangeRequest{
		Topic: "mail", Group: client.QueueGroup, Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Selector: &almanacv1.JobSelector{States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD}},
	}, nil))(w.t)
}

func TestWorkflowRetryRepeatsOnlyTheFailedStep(t *testing.T) {
	w := startWorkflows(t)
	keys := make(chan string, 9)
	h := w.run(func(flow *client.Flow) error {
		return flow.All(w.effect("other", nil), client.NewStep("flaky", nil, func(ctx context.Context) (int, error) {
			keys <- client.IdempotencyKey(ctx)
			if len(keys) < 3 {
				return 0, client.GiveUp(errBroken)
			}
			return 0, nil
		}))
	})
	for range 2 {
		w.await(h, dead)
		w.redrive()
	}
	w.wantResult(h, 1)
	w.wantEffects("other")
	if first := <-keys; first == "" || first != <-keys {
		t.Errorf("the key %q has not stayed the same", first)
	}
}

func TestWorkflowSnoozeCountsAsNoAttempt(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		return flow.All(w.effect("poll", client.Snooze(time.Hour), client.StepAttempts(1)))
	})
	equal(t, w.AdvanceHandle(h).Status, snoozed)
	w.wantEffects("poll poll")
}

func TestWorkflowTreatsPanicsAsErrors(t *testing.T) {
	w := startWorkflows(t)
	once := client.StepAttempts(1)
	h := w.run(func(flow *client.Flow) error {
		panics := client.NewStep("a", nil, func(context.Context) (int, error) { panic("in a") }, once)
		exits := client.NewStep("b", nil, func(context.Context) (int, error) {
			runtime.Goexit()
			return 0, nil
		}, once)
		wantError(t, flow.All(panics, exits), "panicked: in a")
		wantError(t, exits.Err(), "ended its goroutine")
		_, err := client.RunTx(flow, "c", func(context.Context, *client.Tx) (int, error) { panic("in c") }, once)
		wantError(t, err, "panicked: in c")
		panic("outside")
	})
	wantError(t, errorOf(h.Result(w.ctx)), "the workflow panicked: outside")
}

func TestWorkflowLogsHandledFailuresAndStacks(t *testing.T) {
	w := startWorkflows(t)
	var log strings.Builder
	w.c = connect(t, w.Server, client.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))})
	stop := w.serve(w.handler(func(flow *client.Flow) error {
		_, _ = client.RunStep(flow, "a", func(context.Context) (int, error) { panic("inside") }, client.StepAttempts(1))
		_ = flow.Sleep("replay", time.Hour)
		panic("outside")
	}))
	equal(t, w.AdvanceHandle(w.start()).Status, dead)
	stop()
	want := `^.*a step has failed.*inside.*workflow_test.go:.*step=a.*\n.*outside.*workflow_test.go:.*\n$`
	if !regexp.MustCompile(want).MatchString(log.String()) {
		t.Errorf("the log is:\n%s", &log)
	}
}

func TestWorkflowDefersAStepUntilItsRealEnd(t *testing.T) {
	for force, want := range map[bool]string{false: "awake release", true: "awake"} {
		t.Run(want, func(t *testing.T) {
			w := startWorkflows(t)
			h := w.run(func(flow *client.Flow) error {
				defer func() { _ = flow.All(w.effect("release", nil, client.NotCancellable())) }()
				defer func() { _ = recover() }()
				return errors.Join(flow.Sleep("a", time.Hour), flow.All(w.effect("awake", nil)), flow.Sleep("b", time.Hour))
			})
			w.AdvanceHandle(h)
			if force {
				must(h.ForceCancel(w.ctx))(t)
			} else {
				equal(t, must(h.Cancel(w.ctx))(t), client.AnswerHandedOut)
			}
			wantJobError(t, errorOf(h.Result(w.ctx)), cancelled)
			w.wantEffects(want)
		})
	}
}

func TestWorkflowIsCancellingUntilItIsForced(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error { return flow.All(w.effect("a", errBroken, client.NotCancellable())) })
	w.await(h, backoff)
	must(h.Cancel(w.ctx))(t)
	equal(t, w.await(h, backoff).Cancelling, true)
	must(w.c.Events.ForceCancel(w.ctx, h.Queue(), h.Event()))(t)
	w.await(h, cancelled)
}

func TestWorkflowReceivesSignalsAndSleepsForYears(t *testing.T) {
	w := startWorkflows(t)
	end := w.Now().AddDate(0, 18, 0)
	h := w.start()
	for _, value := range []any{1, "text", nil} {
		must(h.SendSignal(w.ctx, "n", value))(t)
	}
	w.serve(w.handler(func(flow *client.Flow) error {
		var seen []any
		for _, timeout := range []time.Duration{0, time.Hour, -1, -1, time.Hour} {
			signal, received, err := client.Receive[int](flow, timeout, "other", "n")
			seen = append(seen, signal, received, err != nil)
		}
		equal(t, fmt.Sprint(seen), "[{n 1} true false {n 0} true true {n 0} true false { 0} false false { 0} false false]")
		return flow.SleepUntil("end", end)
	}))
	for w.AdvanceHandle(h).Status == snoozed {
	}
	w.wantResult(h, 1)
	equal(t, w.Now().Sub(end).Round(time.Hour), 0)
}

func TestWorkflowDiesOfMisuse(t *testing.T) {
	inStep := func(flow *client.Flow, f func(context.Context) error) error {
		return errorOf(client.RunStep(flow, "outer", func(ctx context.Context) (bool, error) { return f(ctx) == nil, nil }))
	}
	cases := []struct {
		want   string
		misuse func(*client.Flow) error
	}{
		{"ID or number", func(f *client.Flow) error { return errors.Join(f.Sleep("a", 0), f.Sleep("a", 0)) }},
		{"1 to 256 bytes", func(f *client.Flow) error { return f.Sleep("", 0) }},
		{"inside a step", func(f *client.Flow) error {
			return inStep(f, func(context.Context) error { return f.Sleep("a", 0) })
		}},
		{"another goroutine", func(f *client.Flow) error {
			done := make(chan error)
			go func() { done <- f.Sleep("a", 0) }()
			return <-done
		}},
		{"function for tasks", func(f *client.Flow) error { return errorOf(client.Step(f.Context(), "a", constant(1))) }},
		{"function for tasks", func(f *client.Flow) error {
			return inStep(f, func(ctx context.Context) error { return errorOf(client.Step(ctx, "a", constant(1))) })
		}},
		{"allows only 36", func(f *client.Flow) error {
			return errorOf(client.RunStep(f, "a", constant(1), client.StepAttempts(37)))
		}},
		{"cannot encode", func(f *client.Flow) error { return errorOf(client.RunStep(f, "a", constant(1i))) }},
		{"255 KiB", func(f *client.Flow) error { return errorOf(client.RunStep(f, "a", constant(make([]byte, 1<<18)))) }},
		{"1001 children", func(f *client.Flow) error { return errorOf(double.RunChildren(f, "a", make([]int, 1001))) }},
	}
	w := startWorkflows(t)
	w.serve(w.workflow.Handler(func(flow *client.Flow, i int) (int, error) {
		_ = cases[i].misuse(flow)
		return 0, flow.All(w.effect("continued", nil))
	}))
	for i, c := range cases {
		h := must(w.workflow.Enqueue(w.ctx, w.c, i))(t)
		wantError(t, errorOf(h.Result(w.ctx)), c.want)
	}
	w.wantEffects("")
}

func TestWorkflowSurvivesADeployOnlyWithAGuard(t *testing.T) {
	w := startWorkflows(t)
	loop := func(sendsReceipts func(*client.Flow) bool) func(*client.Flow) error {
		return func(flow *client.Flow) error {
			_, _ = client.RunStep(flow, "plan", constant(7))
			for month := range 3 {
				if sendsReceipts(flow) {
					_ = flow.All(w.effect(fmt.Sprint("receipt", month), nil))
				}
				_ = flow.Sleep(fmt.Sprint(month), time.Hour)
			}
			return nil
		}
	}
	h := w.start()
	deploy := func(f func(*client.Flow) error) error {
		defer w.serve(w.handler(f))()
		return errors.New(w.AdvanceHandle(h).Error)
	}
	_ = deploy(loop(func(*client.Flow) bool { return false }))
	wantError(t, deploy(loop(func(*client.Flow) bool { return true })), `"step receipt0" is new`)
	wantError(t, deploy(func(*client.Flow) error { return nil }), `"step plan" is missing`)
	wantError(t, deploy(func(flow *client.Flow) error {
		_, _ = client.RunStep(flow, "plan", constant("another type"))
		return nil
	}), `cannot decode the value of step "plan"`)
	for range 2 {
		_ = deploy(loop(func(flow *client.Flow) bool { return flow.Changed("receipts") }))
	}
	w.wantResult(h, 1)
	w.wantEffects("receipt2")
}

func TestWorkflowContinuesAfterABugBehindAGuard(t *testing.T) {
	w := startWorkflows(t)
	var repaired atomic.Bool
	h := w.run(func(flow *client.Flow) error {
		_ = flow.All(w.effect("old", nil))
		if flow.Changed("feature") && !repaired.Swap(true) {
			return errBroken
		}
		return flow.All(w.effect("new", nil))
	})
	w.await(h, dead)
	w.redrive()
	w.wantResult(h, 1)
	w.wantEffects("old new")
}
