package almanactest_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/clienttest"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const childPrefix = `"0123456789abcdef0123456789abcdef"`

func stepWrite(value string) *almanacv1.RecordWrite {
	return &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Value: []byte(value)}
}

// storedWaits returns the writes with which the clients of 0.2.0 to 0.5.0 begin a wait of a task.
func storedWaits() map[string]*almanacv1.RecordWrite {
	const sleep, wait = almanacv1.RecordAction_RECORD_ACTION_SLEEP, almanacv1.RecordAction_RECORD_ACTION_WAIT
	return map[string]*almanacv1.RecordWrite{
		"sleeping":  {Action: sleep, DurationMs: new(time.Hour.Milliseconds())},
		"slept":     {Action: sleep, DurationMs: new(int64(0))},
		"waiting":   {Action: wait},
		"timed-out": {Action: wait, DurationMs: new(int64(0))},

		"go":         stepWrite(`{"topic":"t","prefix":` + childPrefix + `,"count":1,"keys":{"0":"aw=="},"hashes":["h"]}`),
		"go-0.2.0":   stepWrite(`{"topic":"t","prefix":` + childPrefix + `,"count":1}`),
		"typescript": stepWrite(`{"originalTopic":"t","idPrefix":` + childPrefix + `,"keys":[""],"hashes":"h"}`),
		"python":     stepWrite(`{"original_topic":"t","prefix":` + childPrefix + `,"keys":[""]}`),
	}
}

// store publishes a job, and acts as a worker that makes one write and then gives the job back.
func (j *jobs) store(id string, w *almanacv1.RecordWrite) {
	j.t.Helper()
	j.publish(id)
	conn := j.Client().Conn()
	received := must(almanacv1.NewEventsClient(conn).Receive(j.ctx,
		&almanacv1.ReceiveRequest{Topic: "jobs", Group: "run"}))(j.t)
	w.Name = "stored"
	suspend := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, DurationMs: new(int64(30_000))}
	for _, write := range []*almanacv1.RecordWrite{w, suspend} {
		write.DeliveryId = received.Events[0].Id
		request := &almanacv1.RecordsWriteRequest{Topic: "jobs", Group: "run", Writes: []*almanacv1.RecordWrite{write}}
		equal(j.t, must(almanacv1.NewRecordsClient(conn).Write(j.ctx, request))(j.t).Results[0].Error, nil)
	}
}

func TestWorkerPostponesAJobWithAStoredWait(t *testing.T) {
	j := startJobs(t)
	var log bytes.Buffer
	j.c = connect(t, j.Server, client.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))})
	for id, w := range storedWaits() {
		j.store(id, w)
	}
	stop := j.work(1, func(_ context.Context, e *client.Event) (string, error) {
		t.Errorf("the job %s has reached its handler", e.MessageID)
		return "", nil
	})
	j.Advance(30 * time.Second)
	for id := range storedWaits() {
		var record *almanacv1.JobRecord
		poll.True(t, "the snooze of "+id, func() bool {
			record = j.awaitStatus(id, snoozed)
			return record.NextMs-record.NowMs > 45_000
		})
		equal(t, record.NextMs-record.NowMs <= 61_000, true)
		equal(t, record.Failures, 0)
	}
	stop()
	for id := range storedWaits() {
		wantError(t, errors.New(log.String()), fmt.Sprintf("a worker of 0.5.0 must finish it\" job=%s\n", id))
	}
	equal(t, strings.Count(log.String(), "level=ERROR"), len(storedWaits()))
}

func TestWorkerRunsAJobThatOnlyResemblesAStoredWait(t *testing.T) {
	j := startJobs(t)
	values := map[string]string{
		"signalled":    `1`,
		"own prefix":   `{"topic":"t","prefix":"invoices/","count":1}`,
		"more members": `{"topic":"t","prefix":` + childPrefix + `,"count":1,"owner":"x"}`,
		"fewer":        `{"topic":"t","prefix":` + childPrefix + `}`,
	}
	for id, value := range values {
		j.store(id, stepWrite(value))
	}
	j.signal("signalled", "paid", 1)
	var loads atomic.Int32
	j.intercept(func(_ context.Context, request any, send func() error) error {
		if _, isLoad := request.(*almanacv1.RecordsLoadRequest); isLoad {
			loads.Add(1)
		}
		return send()
	})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		return client.Step(ctx, "next", constant("done"))
	})
	j.Advance(30 * time.Second)
	for id := range values {
		j.wantResult(id, "done")
	}
	equal(t, int(loads.Load()), len(values)) // The check and the step share a load.
}

// After a change of the leader, a job that has run before can arrive as a first delivery.
func TestStepPostponesAFirstDeliveryWithAStoredWait(t *testing.T) {
	w := startWorkflows(t)
	w.intercept(func(_, reply any, send func() error) error {
		err := send()
		if loaded, ok := reply.(*almanacv1.RecordsLoadResponse); ok && err == nil {
			loaded.Records[0].Steps = []*almanacv1.JobStep{{Name: "nap", State: almanacv1.StepState_STEP_STATE_SLEEPING}}
		}
		return err
	})
	task := client.NewTask[int, int](mail, "task", client.TaskOptions{Attempts: 1})
	w.serve(task.Handler(func(ctx context.Context, _ int) (int, error) {
		_, _ = client.Step(ctx, "send", func(context.Context) (int, error) {
			w.log("send")
			return 0, nil
		})
		return 0, nil
	}))
	equal(t, w.await(w.enqueue(task, 0), snoozed).Failures, 0)
	w.wantEffects("")
}

func TestWorkerPostponesAJobWhoseRecordItCannotRead(t *testing.T) {
	j := startJobs(t)
	j.store("j", stepWrite("1"))
	j.intercept(func(context.Context, any, func() error) error {
		return clienttest.StatusError(codes.InvalidArgument, string(client.ReasonInvalid), "broken")
	})
	j.work(1, func(context.Context, *client.Event) (string, error) { return "", client.GiveUp(nil) })
	record := j.advance("j")
	equal(t, record.Status, snoozed)
	equal(t, record.Failures, 0)
}
