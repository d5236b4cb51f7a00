package golden

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/golden/testdata/shop"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestNodeFinishesWaitingTasksOfTheRelease(t *testing.T) { forEachShop(t, finishWaitingTasks) }

func finishWaitingTasks(t *testing.T, r shopRelease) {
	s := openShop(t, r)
	stopWorker := s.startWorker()
	s.awaitPostponement("with-children")
	s.awaitPostponement("after-children")
	stopWorker()

	s.finishTasks("with-children", "after-children")
	s.wantResult("with-children", "order:old-new pen:old-old slow:old-new ink:old-old")
	s.wantResult("after-children", "order:old-new pen:old-old")
	_, err := s.c.Cluster.Finalize(s.ctx())
	s.must(err)
	_, err = s.job("awaits-signal").SendSignal(s.ctx(), "approval", "approved")
	s.must(err)
	s.finishTasks("awaits-signal")
	s.wantResult("awaits-signal", "approved:old-new")
}

// awaitPostponement waits until the current worker has snoozed a job whose own wait had ended.
func (s *scenario) awaitPostponement(id string) {
	var record *almanacv1.JobRecord
	poll.True(s.t, "the worker to answer "+id, func() bool {
		record = s.record(id)
		return record.Status > almanacv1.JobStatus_JOB_STATUS_RUNNING
	})
	if record.Status != almanacv1.JobStatus_JOB_STATUS_SNOOZED || record.Failures != 0 {
		s.t.Fatalf("the worker has not postponed job %s: %v", id, record)
	}
}

// finishTasks runs the shop's tasks until the given jobs have succeeded. The current client has no
// waits of tasks, so this sends the requests of a worker of 0.5.0. It leaves workflows unanswered.
func (s *scenario) finishTasks(ids ...string) {
	events := almanacv1.NewEventsClient(s.c.Conn())
	poll.Until(s.t, time.Minute, "the tasks to succeed", func(ctx context.Context) error {
		ids = slices.DeleteFunc(ids, func(id string) bool { return s.succeededResult(id) != "" })
		if len(ids) == 0 {
			return nil
		}
		received, err := events.Receive(ctx,
			&almanacv1.ReceiveRequest{Topic: "shop", Group: client.QueueGroup, Max: 100, WaitMs: new(int64(50))})
		if err != nil {
			return err
		}
		for _, delivery := range received.Events {
			attempt := &taskAttempt{scenario: s, delivery: delivery, record: s.record(delivery.MessageId)}
			attempt.run()
		}
		return fmt.Errorf("%q are unfinished", ids)
	})
}

// succeededResult returns a job's result. If the job has not succeeded, it returns "", and wakes
// the job, which may be suspended or postponed for a minute.
func (s *scenario) succeededResult(id string) string {
	record := s.record(id)
	if record.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
		return decode[string](s, record.Result)
	}
	// The retry fails unless the job is waiting.
	_ = s.c.Jobs.Retry(s.ctx(), "shop", client.QueueGroup, s.job(id).Event())
	return ""
}

// record returns a job's record with its steps and signals.
func (s *scenario) record(id string) *almanacv1.JobRecord {
	s.t.Helper()
	record, err := s.c.Records.Describe(s.ctx(), &almanacv1.RecordsDescribeRequest{
		Topic: "shop", Group: client.QueueGroup, Event: &almanacv1.EventRef{MessageId: id}, Steps: true,
	})
	s.must(err)
	return record
}

func decode[T any](s *scenario, data []byte) (value T) {
	s.t.Helper()
	s.must(json.Unmarshal(data, &value))
	return value
}

// taskAttempt continues a job of the handlers in testdata/shop/record.
type taskAttempt struct {
	*scenario
	delivery *almanacv1.Delivery
	record   *almanacv1.JobRecord
}

func (a *taskAttempt) run() {
	for _, header := range a.delivery.Headers {
		if header.Name != "task" {
			continue
		}
		switch string(header.Value) {
		case "pack":
			a.pack()
		case "order":
			a.order()
		}
	}
}

func (a *taskAttempt) pack() {
	item := decode[struct{ Args []string }](a.scenario, a.delivery.Payload).Args[0]
	if item == "slow" && !a.nap() {
		return
	}
	if item == "costly" {
		if !a.wait(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_WAIT, Name: "approval"}) {
			return
		}
		signals := a.scenario.record(a.delivery.MessageId).Signals
		item = decode[string](a.scenario, signals[0].Value)
	}
	picked := "new"
	if value := a.step("pick"); value != nil {
		picked = decode[string](a.scenario, value)
	}
	a.finish(item + ":" + picked + "-new")
}

func (a *taskAttempt) order() {
	type batch struct {
		Prefix string
		Count  int
	}
	children := decode[batch](a.scenario, a.step("items"))
	result := "order:" + decode[string](a.scenario, a.step("charge")) + "-new"
	for i := range children.Count {
		packed := a.succeededResult(fmt.Sprintf("%s-%d", children.Prefix, i))
		if packed == "" {
			a.write(&almanacv1.RecordWrite{
				Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, DurationMs: new(time.Minute.Milliseconds()),
			})
			return
		}
		result += " " + packed
	}
	if children.Count == 1 && !a.nap() {
		return
	}
	a.finish(result)
}

// step returns the stored value of a step, or nil.
func (a *taskAttempt) step(name string) []byte {
	for _, step := range a.record.Steps {
		if step.Name == name {
			return step.Value
		}
	}
	return nil
}

func (a *taskAttempt) nap() (over bool) {
	return a.wait(&almanacv1.RecordWrite{
		Action: almanacv1.RecordAction_RECORD_ACTION_SLEEP, Name: "nap", DurationMs: new(shop.Nap.Milliseconds()),
	})
}

// wait checks a sleep or a wait, and suspends the job unless it is over.
func (a *taskAttempt) wait(w *almanacv1.RecordWrite) (over bool) {
	outcome := a.write(w)
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_LATE {
		return false // The relay has cancelled the job since its delivery.
	}
	if outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_WAITING {
		return true
	}
	a.write(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Awaited: []string{w.Name}})
	return false
}

func (a *taskAttempt) finish(result string) {
	value, err := json.Marshal(result)
	a.must(err)
	a.write(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: value})
}

func (a *taskAttempt) write(w *almanacv1.RecordWrite) almanacv1.RecordOutcome {
	w.DeliveryId = a.delivery.Id
	response, err := almanacv1.NewRecordsClient(a.c.Conn()).Write(a.ctx(),
		&almanacv1.RecordsWriteRequest{Topic: "shop", Group: client.QueueGroup, Writes: []*almanacv1.RecordWrite{w}})
	a.must(err)
	if failure := response.Results[0].Error; failure != nil {
		a.t.Fatalf("job %s cannot write %v: %v", a.delivery.MessageId, w, failure)
	}
	return response.Results[0].Outcome
}
