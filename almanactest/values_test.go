package almanactest_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

type lossy struct{ cents int }

const lostField = "JSON loses the unexported field almanactest_test.lossy.cents"

func TestCallsRefuseALossyValue(t *testing.T) {
	k := startTasks(t)
	wantError(t, errorOf(client.NewTask[lossy, int](mail, "t", client.TaskOptions{}).Enqueue(k.ctx, k.c, lossy{1})),
		lostField)
	wantError(t, errorOf(k.enqueue(double, 0).SendSignal(k.ctx, "s", []any{lossy{1}})), lostField)

	task := client.NewTask[int, any](mail, "t", client.TaskOptions{})
	k.serve(doubler, task.Handler(func(context.Context, int) (any, error) { return lossy{1}, nil }))
	err := errorOf(must(task.Enqueue(k.ctx, k.c, 0))(t).Result(k.ctx))
	wantJobError(t, err, dead)
	wantError(t, err, lostField)
	k.wantWarnings()
}

func TestWorkersRefuseALossyTypeBeforeItsFunctionRuns(t *testing.T) {
	w := startWorkflows(t)
	charge := func(context.Context) (lossy, error) {
		w.log("charge")
		return lossy{}, nil
	}
	handler := client.NewTask[int, lossy](mail, "t", client.TaskOptions{}).Handler(nil)
	wantError(t, w.c.Serve(w.ctx, client.ServeOptions{}, handler), lostField)
	wantError(t, client.WorkWithResults[lossy](w.ctx, w.c, client.WorkOptions{}, nil), lostField)

	inWorkflow := w.run(func(flow *client.Flow) error { return errorOf(client.RunStep(flow, "a", charge)) },
		double.Handler(func(ctx context.Context, _ int) (int, error) { return 0, errorOf(client.Step(ctx, "a", charge)) }))
	for _, h := range []client.Handle[int]{inWorkflow, w.enqueue(double, 0)} {
		wantError(t, errorOf(h.Result(w.ctx)), lostField)
	}
	w.wantEffects("")
}

// Both jobs have the same arguments and signal, but a worker of 0.5.0 has started one of them.
func TestWorkflowKeepsTheDecodingWithWhichItHasStarted(t *testing.T) {
	type refund struct{ UserID int }
	w := startWorkflows(t)
	producer := client.NewWorkflow[json.RawMessage, string](mail, "flow", client.TaskOptions{})
	argument := json.RawMessage(`{"user_id": 17}`)
	handler := client.NewWorkflow[refund, string](mail, "flow", client.TaskOptions{}).Handler(
		func(flow *client.Flow, r refund) (string, error) {
			signal, _, err := client.Receive[refund](flow, 0, "again")
			return fmt.Sprint(r, signal.Value), err
		})
	want := map[string]string{"old": "{0} {0}", "new": "{17} {17}"}
	for _, age := range []string{"old", "new"} {
		c := w.c
		if age == "old" {
			w.intercept(func(request, _ any, send func() error) error {
				omitStrict(request)
				return send()
			})
		}
		stop := w.serve(handler)
		w.c = c
		h := must(producer.Enqueue(w.ctx, c, argument))(t)
		w.await(must(client.ParseHandle[int](c, h.String()))(t), snoozed)
		stop()

		stop = w.serve(handler)
		must(h.SendSignal(w.ctx, "again", argument))(t)
		equal(t, must(h.Result(w.ctx))(t), want[age])
		stop()
	}
}

// omitStrict turns the entries in a request into those of 0.5.0.
func omitStrict(request any) {
	if r, ok := request.(*almanacv1.RecordsWriteRequest); ok {
		for _, write := range r.Writes {
			write.Value = bytes.Replace(write.Value, []byte(`"strict":true,`), nil, 1)
		}
	}
}

func TestReceiveAcceptsASignalWithoutAValueAsANumber(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		_, _, err := client.Receive[int](flow, 0, "stop")
		return err
	})
	must(h.SendSignal(w.ctx, "stop", nil))(t)
	w.wantResult(h, 1)
}

func TestTaskStatesAndChecksTheFormOfItsBytes(t *testing.T) {
	k := startTasks(t)
	size := client.NewTask[[]byte, int](mail, "size", client.TaskOptions{})
	k.serve(size.Handler(func(_ context.Context, data []byte) (int, error) { return len(data), nil }))
	h := must(size.Enqueue(k.ctx, k.c, []byte("note")))(t)
	k.wantResult(h, 4)
	stored, _, _ := k.c.Events.Get(k.ctx, "mail", h.Event())
	equal(t, fmt.Sprintf("%s", stored.Headers), "[{task size} {task-bytes base64}]")

	asText := client.EnqueueOptions{Headers: []client.Header{{Name: "task-bytes", Value: []byte("text")}}}
	h = must(client.NewTask[string, int](mail, "size", client.TaskOptions{}).Using(asText).Enqueue(k.ctx, k.c, "note"))(t)
	wantError(t, errorOf(h.Result(k.ctx)), "a []byte needs base64")
}

func TestWorkflowDiesIfItEnqueuesOutsideAStep(t *testing.T) {
	w := startWorkflows(t)
	h := w.run(func(flow *client.Flow) error {
		_, _ = client.RunStep(flow, "inside", func(context.Context) (client.Handle[int], error) {
			defer w.log("inside")
			return double.Enqueue(flow.Context(), w.c, 1)
		})
		_, _ = double.Using(client.EnqueueOptions{ID: "outside"}).Enqueue(w.ctx, w.c, 1)
		return nil
	}, doubler)
	wantError(t, errorOf(h.Result(w.ctx)), `dead: the workflow enqueues "double" outside a step`)
	w.wantEffects("inside")
	outside := must(client.ParseHandle[int](w.c, "mail/outside"))(t)
	equal(t, must(outside.Describe(w.ctx))(t).Status, almanacv1.JobStatus_JOB_STATUS_UNKNOWN)
}
