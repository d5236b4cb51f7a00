package almanactest_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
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

// A job gets an argument and then two signals, each from another worker. An "old" worker stores its
// entries as 0.5.0 does, so the later ones must see the values that 0.5.0 has seen.
func TestWorkflowKeepsTheValuesThatItHasSeen(t *testing.T) {
	type refund struct{ UserID int }
	plain, converted := json.RawMessage(`{"userID": 17}`), json.RawMessage(`{"user_id": 17}`)
	for name, c := range map[string]struct {
		argument     json.RawMessage
		oldWorker    int // its index
		want         string
		wantVersions string // of the entries
	}{
		"old run":            {converted, 0, "{0} {0} {0}", "1111"},
		"old worker":         {plain, 1, "{17} {0} {17}", "1111"},
		"converted argument": {converted, -1, "{17} {17} {17}", "3333"},
		"converted signal":   {plain, -1, "{17} {17} {17}", "1133"},
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			producer := client.NewWorkflow[json.RawMessage, string](mail, "flow", client.TaskOptions{})
			handler := client.NewWorkflow[refund, string](mail, "flow", client.TaskOptions{}).Handler(
				func(flow *client.Flow, r refund) (string, error) {
					first, _, _ := client.Receive[refund](flow, 0, "again")
					second, _, err := client.Receive[refund](flow, 0, "again")
					return fmt.Sprint(r, first.Value, second.Value), err
				})
			var old atomic.Bool
			w.intercept(func(request, _ any, send func() error) error {
				if old.Load() {
					writeAsOldWorker(request)
				}
				return send()
			})
			h := must(producer.Enqueue(w.ctx, w.c, c.argument))(t)
			for i := range 2 {
				old.Store(i == c.oldWorker)
				stop := w.serve(handler)
				w.await(must(client.ParseHandle[int](w.c, h.String()))(t), snoozed)
				stop()
				must(h.SendSignal(w.ctx, "again", converted))(t)
			}
			old.Store(false)
			w.serve(handler)
			equal(t, must(h.Result(w.ctx))(t), c.want)
			var versions string
			request := &almanacv1.RecordsDescribeRequest{
				Topic: "mail", Group: client.QueueGroup, Event: &almanacv1.EventRef{MessageId: h.Event().MessageID}, Steps: true,
			}
			for _, entry := range must(w.c.Records.Describe(w.ctx, request))(t).Steps {
				versions += fmt.Sprint(must(history.Decode(entry.Value))(t).Version)
			}
			equal(t, versions, c.wantVersions)
		})
	}
}

// writeAsOldWorker turns the entries in a request into those of 0.5.0.
func writeAsOldWorker(request any) {
	if r, ok := request.(*almanacv1.RecordsWriteRequest); ok {
		for _, write := range r.Writes {
			write.Value = bytes.Replace(write.Value, []byte(`"strict":true,`), nil, 1)
			write.Value = bytes.Replace(write.Value, []byte(`"version":3`), []byte(`"version":1`), 1)
		}
	}
}

// storeSteps writes steps into the record of the only job, and snoozes that for an hour.
func (w *workflows) storeSteps(steps map[string]string) {
	ctx, stop := context.WithCancel(w.ctx)
	options := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: "mail", Group: client.QueueGroup}}
	equal(w.t, w.c.Events.Work(ctx, options, func(ctx context.Context, _ *client.Event) error {
		defer stop()
		for _, name := range slices.Sorted(maps.Keys(steps)) {
			must(client.Step(ctx, name, constant(json.RawMessage(steps[name]))))(w.t)
		}
		return client.Snooze(time.Hour)
	}), nil)
}

func TestWorkflowNeverSeesAValueThatIsRefused(t *testing.T) {
	type shipment struct{ Tracking string }
	const other = `{"order":"a"}`
	for name, call := range map[string]func(*client.Flow){
		"child": func(flow *client.Flow) {
			_, _ = client.NewTask[int, shipment](mail, "ship", client.TaskOptions{}).RunChildren(flow, "a", []int{0})
		},
		"signal": func(flow *client.Flow) { _, _, _ = client.Receive[shipment](flow, 0, "shipped") },
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			ship := client.NewTask[int, json.RawMessage](mail, "ship", client.TaskOptions{})
			h := w.run(func(flow *client.Flow) error {
				call(flow)
				return flow.All(w.effect("refund", nil))
			}, ship.Handler(func(context.Context, int) (json.RawMessage, error) { return json.RawMessage(other), nil }))
			must(h.SendSignal(w.ctx, "shipped", json.RawMessage(other)))(t)
			wantError(t, errors.New(w.await(h, backoff).Error), "does not match its history: cannot decode")
			w.wantEffects("")
		})
	}
}

// A worker of 0.5.0 has published a child with a lossy argument, and has taken its result for an
// error.
func TestWorkflowReplaysChildrenThatAnOlderWorkerHasAccepted(t *testing.T) {
	w := startWorkflows(t)
	hash := sha256.Sum256([]byte(`4:ship0:13:{"args":[{}]}`))
	h := w.start()
	w.storeSteps(map[string]string{
		"#0": fmt.Sprintf(`{"version":1,"began":[{"call":"children a","at":1}],`+
			`"published":{"call":"children a","queue":"mail","idPrefix":"p","hashes":[%q]},`+
			`"collected":{"call":"children a","results":[{"status":"succeeded","value":"text"}]},`+
			`"outcomes":[{"call":"children a","end":1}]}`, base64.StdEncoding.EncodeToString(hash[:6])),
		"#1": `{"version":1,"began":[{"call":"step refund","at":1}]}`,
	})
	w.serve(w.handler(func(flow *client.Flow) error {
		results, _ := client.NewTask[lossy, int](mail, "ship", client.TaskOptions{}).RunChildren(flow, "a", []lossy{{1}})
		wantError(t, results[0].Err, "cannot decode")
		return flow.All(w.effect("refund", nil))
	}))
	equal(t, w.AdvanceHandle(h).Status, succeeded)
}

func TestTaskWithStoredStepsKeepsAnArgumentThatIsNowRefused(t *testing.T) {
	type order struct{ Discount int }
	w := startWorkflows(t)
	producer := client.NewTask[json.RawMessage, int](mail, "t", client.TaskOptions{})
	argument := json.RawMessage(`{"discount":null}`)
	started := must(producer.Enqueue(w.ctx, w.c, argument))(t)
	w.storeSteps(map[string]string{"charge": "1"})
	w.serve(client.NewTask[order, int](mail, "t", client.TaskOptions{}).Handler(
		func(context.Context, order) (int, error) { return 1, nil }))
	equal(t, w.AdvanceHandle(started).Status, succeeded)
	wantJobError(t, errorOf(must(producer.Enqueue(w.ctx, w.c, argument))(t).Result(w.ctx)), dead)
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

func TestTaskStatesAndChecksTheFormOfItsResultsBytes(t *testing.T) {
	k := startTasks(t)
	var runs atomic.Int32
	encode := client.NewTask[string, []byte](mail, "encode", client.TaskOptions{})
	decode := client.NewTask[[]byte, string](mail, "decode", client.TaskOptions{})
	k.serve(
		encode.Handler(func(_ context.Context, text string) ([]byte, error) {
			runs.Add(1)
			return []byte(text), nil
		}),
		decode.Handler(func(_ context.Context, data []byte) (string, error) { return string(data), nil }),
	)
	asText := func(header string) client.EnqueueOptions {
		return client.EnqueueOptions{Headers: []client.Header{{Name: header, Value: []byte("text")}}}
	}
	caller := client.NewTask[string, string](mail, "encode", client.TaskOptions{})
	refused := must(caller.Using(asText("task-result-bytes")).Enqueue(k.ctx, k.c, "note"))(t)
	wantError(t, errorOf(refused.Result(k.ctx)), "annotate pydantic.Base64Bytes")
	equal(t, runs.Load(), 0)

	// The form in one direction says nothing about the other.
	encoded := must(encode.Using(asText("task-bytes")).Enqueue(k.ctx, k.c, "note"))(t)
	equal(t, string(must(encoded.Result(k.ctx))(t)), "note")
	decoded := must(decode.Using(asText("task-result-bytes")).Enqueue(k.ctx, k.c, []byte("note")))(t)
	equal(t, must(decoded.Result(k.ctx))(t), "note")

	stored, _, _ := k.c.Events.Get(k.ctx, "mail", must(encode.Enqueue(k.ctx, k.c, "note"))(t).Event())
	equal(t, fmt.Sprintf("%s", stored.Headers), "[{task encode} {task-result-bytes base64}]")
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

func TestWorkflowDiesOfOtherEffectsOutsideAStep(t *testing.T) {
	event, job := client.NewEvent{Payload: []byte("1")}, client.EventRef{MessageID: "other"}
	inTx := func(f func(*client.Tx) error) func(context.Context, *client.Client) error {
		return func(ctx context.Context, c *client.Client) error { return errorOf(c.Update(ctx, f)) }
	}
	for name, effect := range map[string]func(context.Context, *client.Client) error{
		"enqueue in a goroutine": func(ctx context.Context, c *client.Client) (err error) {
			var group sync.WaitGroup
			group.Go(func() { _, err = double.Enqueue(ctx, c, 1) })
			group.Wait()
			return err
		},
		"publish": func(ctx context.Context, c *client.Client) error {
			return errorOf(c.Events.Publish(ctx, "mail", event))
		},
		"publisher": func(ctx context.Context, c *client.Client) error {
			return c.Events.Publisher("mail", client.PublisherOptions{}).Publish(ctx, event, nil)
		},
		"signal": func(ctx context.Context, c *client.Client) error {
			return errorOf(c.Events.SendSignal(ctx, "mail", job, "go", 1))
		},
		"publish in a transaction": inTx(func(tx *client.Tx) error { return tx.Publish("mail", event) }),
		"signal in a transaction":  inTx(func(tx *client.Tx) error { return tx.SendSignal("mail", job, "go", 1) }),
	} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			h := w.run(func(flow *client.Flow) error {
				must(w.c.Events.Publish(flow.Context(), "mail", client.NewEvent{MessageID: "once", Delay: time.Hour}))(t)
				w.log("published")
				_ = effect(flow.Context(), w.c)
				return nil
			})
			wantError(t, errorOf(h.Result(w.ctx)), "outside a step, so every replay would do it again")
			w.wantEffects("published")
		})
	}
}
