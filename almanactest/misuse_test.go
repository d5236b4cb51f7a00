//lint:file-ignore SA1019 The deprecated waits and children of tasks must keep working.

package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func repeatName(ctx context.Context) error {
	_, _ = client.Step(ctx, "s", constant(1))
	return errorOf(client.Step(ctx, "s", constant(1)))
}

func TestStepMisuseThatEscapesMakesTheJobDead(t *testing.T) {
	j := startJobs(t)
	runChild := func(child client.NewEvent) func(context.Context) error {
		return func(ctx context.Context) error {
			return errorOf(client.RunAll[int](ctx, "all", "jobs", "run", []client.NewEvent{child}))
		}
	}
	misuses := map[string]func(context.Context) error{
		"used twice":         repeatName,
		"need the context":   func(context.Context) error { return client.Sleep(j.ctx, "s", 0) },
		"must not set an ID": runChild(client.NewEvent{MessageID: "x"}),
		"UTF-8":              runChild(client.NewEvent{Headers: []client.Header{{Name: "\xff"}}}),
		"must not contain": func(ctx context.Context) error {
			nested := func(ctx context.Context) (int, error) { return client.Step(ctx, "inner", constant(1)) }
			return errorOf(client.Step(ctx, "outer", nested))
		},
		"cannot encode": func(ctx context.Context) error {
			child := client.NewTask[any, int](client.NewQueue("q", client.QueueOptions{}), "t", client.TaskOptions{})
			return errorOf(child.RunAll(ctx, "all", []any{make(chan int)}))
		},
	}
	j.work(1, func(ctx context.Context, e *client.Event) (string, error) {
		return "", errors.Join(&client.Error{Message: "another"}, fmt.Errorf("wrapped: %w", misuses[e.MessageID](ctx)))
	})
	for want := range misuses {
		j.publish(want)
		wantError(t, errors.New(j.awaitStatus(want, dead).Error), want)
	}
}

func TestStepMisuseThatIsCaughtAndAMismatchAreRetried(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, e *client.Event) (string, error) {
		if e.Attempt == 2 {
			return "", client.Sleep(ctx, "s", 0)
		}
		_, keepsType := repeatName(ctx).(*client.Error)
		equal(t, keepsType, true)
		if e.Attempt == 1 {
			return "", errors.New("temporary")
		}
		return "done", nil
	})
	j.publish("j")
	j.awaitStatus("j", backoff)
	wantError(t, errors.New(j.advance("j").Error), "as a step")
	j.advance("j")
	j.wantResult("j", "done")
}

func TestWorkflowCompensatesForAFailedStepThatWouldBeMisuseInATask(t *testing.T) {
	w := startWorkflows(t)
	misuse := client.SetProgress(w.ctx, 1)
	flow := client.NewWorkflow[int, bool](mail, "undo", client.TaskOptions{Backoff: time.Millisecond})
	w.serve(flow.Handler(func(f *client.Flow, _ int) (bool, error) {
		return f.All(w.effect("a", misuse, client.StepAttempts(2))) != nil, nil
	}))
	equal(t, must(must(flow.Enqueue(w.ctx, w.c, 0))(t).Result(w.ctx))(t), true)
	w.wantEffects("a a")
}
