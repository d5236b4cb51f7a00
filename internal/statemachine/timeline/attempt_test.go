package timeline

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/property"
)

func newAttemptsWorld(t rapid.TB, v storage.View) *waitingWorld {
	w := newWaitingWorld(t, v, Policy{MaxAttempts: 10_000, MaxDeliveries: 10_000})
	w.level = AttemptsLevel
	return w
}

// settleExecution ends the next delivery of an event twice, as a resent request does. The kind 0
// acks it.
func (w *waitingWorld) settleExecution(p base.Position, kind FailureKind, execution Execution, message string) {
	next := w.delivered(p, RecordWrite{})
	b := SettleBatch{Partition: testPartition, Group: 1, Generation: next.Generation}
	b.Executions = []Execution{execution}
	if kind == 0 {
		b.Acks = []base.Position{p}
	} else {
		b.Failures = []Failure{{Position: p, Kind: kind, Attempt: next.Attempt, Error: message}}
	}
	_, err := ApplySettle(w.env(), &Settle{Batches: []SettleBatch{b, b}})
	w.check(err)
}

// modelAttempts is a job that keeps all its attempts.
type modelAttempts struct {
	position base.Position
	status   JobStatus // 0 while the job is unfinished
	all      []Attempt
	written  bool
}

func (j *modelAttempts) kept() []Attempt {
	list := slices.DeleteFunc(slices.Clone(j.all), func(a Attempt) bool { return !a.Outcome.Failed() })
	list = list[max(len(list)-MaxFailedAttempts, 0):]
	if n := len(j.all); n > 0 && !j.all[n-1].Outcome.Failed() {
		list = append(list, j.all[n-1])
	}
	return list
}

func TestAttemptsMatchModel(outer *testing.T) {
	outcomes := map[FailureKind]AttemptOutcome{
		FailureNack: AttemptFailed, FailureGiveUp: AttemptFailed, FailureOverdue: AttemptMissedDeadline,
		FailureLost: AttemptLost, FailureSnooze: AttemptSnoozed,
	}
	property.Check(outer, func(t *rapid.T) {
		w := newAttemptsWorld(t, newView(outer))
		var jobs []*modelAttempts
		for i := range 3 {
			jobs = append(jobs, &modelAttempts{position: w.publish(NewEvent{MessageID: fmt.Sprint(i)})[0].Position})
		}
		nextExecution := func() Execution {
			w.nowMS += 10
			return Execution{StartedMS: w.nowMS - 5, EndedMS: w.nowMS, Worker: fmt.Sprint("worker ", w.nowMS%700)}
		}
		on := func(status JobStatus, act func(*rapid.T, *modelAttempts)) func(*rapid.T) {
			return func(t *rapid.T) {
				j := rapid.SampledFrom(jobs).Draw(t, "job")
				if j.status == status {
					act(t, j)
				}
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"": func(t *rapid.T) {
				for _, j := range jobs {
					got := w.job(Ref{Position: j.position})
					if !slices.Equal(got.Attempts, j.kept()) || (j.status != 0 && got.Status != j.status) {
						t.Fatalf("the job is %+v, want %+v", got, j)
					}
				}
				written := slices.ContainsFunc(jobs, func(j *modelAttempts) bool { return j.written })
				if g := w.group(); g.HasWrittenRecords() != written || g.AttemptBytes > g.RecordBytes {
					t.Fatalf("the group is %+v", g)
				}
			},
			"fail": on(0, func(t *rapid.T, j *modelAttempts) {
				kinds := []FailureKind{FailureNack, FailureOverdue, FailureLost, FailureSnooze, FailureUntaken}
				for _, kind := range rapid.SliceOfN(rapid.SampledFrom(kinds), 1, 12).Draw(t, "kinds") {
					execution := nextExecution()
					message := strings.Repeat("e", len(j.all))
					w.settleExecution(j.position, kind, execution, message)
					if kind != FailureUntaken {
						j.all = append(j.all, Attempt{execution, outcomes[kind], message})
					}
				}
			}),
			"die": on(0, func(_ *rapid.T, j *modelAttempts) {
				execution := nextExecution()
				w.settleExecution(j.position, FailureGiveUp, execution, strings.Repeat("e", 2*MaxFailureError))
				j.all = append(j.all, Attempt{execution, AttemptFailed, strings.Repeat("e", MaxFailureError)})
				j.status = StatusDead
			}),
			"redrive": on(StatusDead, func(_ *rapid.T, j *modelAttempts) {
				w.deadLetterOp(DeadLetterOp{Retry: &j.position})
				j.status = 0
			}),
			"step": on(0, func(_ *rapid.T, j *modelAttempts) {
				w.want(Done, j.position, RecordWrite{Action: ActionStep, Name: fmt.Sprint(nextExecution().EndedMS)})
				j.written = true
			}),
			"finish": on(0, func(_ *rapid.T, j *modelAttempts) {
				execution := nextExecution()
				w.want(Done, j.position, RecordWrite{Action: ActionFinish, Execution: execution})
				j.all = append(j.all, Attempt{execution, AttemptSucceeded, ""})
				j.status = StatusSucceeded
				j.written = true
			}),
			"ack": on(0, func(_ *rapid.T, j *modelAttempts) {
				execution := nextExecution()
				w.settleExecution(j.position, 0, execution, "")
				j.status = StatusFinished
				if j.written || len(j.all) > 0 {
					j.all = append(j.all, Attempt{execution, AttemptSucceeded, ""})
					j.status = StatusSucceeded
					if got := w.job(Ref{Position: j.position}); got.EndedMS != w.nowMS {
						w.t.Fatalf("the job has ended at %d, want %d", got.EndedMS, w.nowMS)
					}
				}
			}),
			"cancel while running": on(0, func(_ *rapid.T, j *modelAttempts) {
				execution := nextExecution()
				w.cancel(Ref{Position: j.position}, true)
				w.settleExecution(j.position, FailureNack, execution, "aborted")
				j.all = append(j.all, Attempt{execution, AttemptCancelled, ""})
				j.status = StatusCancelled
			}),
		})
		w.records(keys.FamilyJob)
		for _, j := range jobs {
			w.cancel(Ref{Position: j.position}, true)
		}
		w.wantNoRecords()
	})
}

func TestAttemptsWaitForTheirFeatureLevel(t *testing.T) {
	w := newAttemptsWorld(t, newView(t))
	w.level = AttemptsLevel - 1
	p := w.publish(NewEvent{})[0].Position
	w.answer(p, FailureNack)
	if n := w.records(keys.FamilyJob); n > 0 {
		t.Fatalf("a failure has stored %d keys", n)
	}
	w.want(Done, p, RecordWrite{Action: ActionFinish})
	record, err := newPartition(testPartition).readRecord(w.v, 1, p)
	if err != nil || record.format() != jobRecordFormat {
		t.Errorf("the record is %+v: %v", record, err)
	}
}

func TestFailuresNeitherGrowARecordNorUseItsLimits(t *testing.T) {
	w := newAttemptsWorld(t, newView(t))
	p := w.publish(NewEvent{})[0].Position
	var full Group
	for i := range 5 * MaxFailedAttempts {
		if i == MaxFailedAttempts {
			full = w.group()
		}
		w.settleExecution(p, FailureNack, Execution{}, strings.Repeat("e", MaxFailureError))
	}
	if g := w.group(); g.RecordBytes != full.RecordBytes || g.RecordBytes < MaxFailedAttempts*MaxFailureError {
		t.Errorf("the record has grown from %d to %d bytes", full.RecordBytes, g.RecordBytes)
	}
	for i := range MaxRecordBytes / MaxValueBytes {
		w.want(Done, p, RecordWrite{Action: ActionStep, Name: fmt.Sprint(i), Value: make([]byte, MaxValueBytes)})
	}
}

func TestWorkflowThatHasOnlyFailedHasNotStarted(t *testing.T) {
	w := newAttemptsWorld(t, newView(t))
	w.check(ApplyCreateGroup(w.env(), &CreateGroup{
		Group: 2, Start: Start{Rule: StartEarliest}, Partitions: []base.PartitionID{testPartition},
	}))
	answerInOtherGroup := func(b SettleBatch) {
		b.Partition = testPartition
		b.Group = 2
		_, err := ApplySettle(w.env(), &Settle{Batches: []SettleBatch{b}})
		w.check(err)
	}
	p := w.startWorkflow()
	answerInOtherGroup(SettleBatch{Failures: []Failure{{Position: p, Kind: FailureNack, Attempt: 1}}})
	w.want(Done, p, startSignal(0))
	w.want(Done, p, startSignal(1))
	w.want(Restarted, p, finishAfter(0, 0))
	answerInOtherGroup(SettleBatch{Acks: []base.Position{p}})
	w.want(Done, p, startSignal(2))

	p = w.publish(NewEvent{MessageID: "failed", Headers: workflowHeaders})[0].Position
	w.answer(p, FailureNack)
	w.cancel(Ref{Position: p}, false)
	if got := w.job(Ref{Position: p}); got.Status != StatusCancelled {
		t.Errorf("the cancelled workflow is %+v", got)
	}
}

func TestReplayKeepsTheDeadLetterOfAJobWithOnlyAttempts(t *testing.T) {
	w := newAttemptsWorld(t, newView(t))
	p := w.publish(NewEvent{})[0].Position
	w.answer(p, FailureGiveUp)
	w.deadLetterOp(DeadLetterOp{Replay: []base.Position{p}})
	w.answer(p, 0)
	if got := w.job(Ref{Position: p}); got.Status != StatusDead || len(got.Attempts) != 2 {
		t.Errorf("the job is %+v", got)
	}
}

// readCounter counts the reads of records.
type readCounter struct {
	storage.View
	records int
}

func (v *readCounter) Get(key []byte) ([]byte, bool, error) {
	if keys.Family(key[0]) == keys.FamilyJob {
		v.records++
	}
	return v.View.Get(key)
}

func TestAcksReadNoRecordsBecauseOfAnotherJobsFailure(t *testing.T) {
	v := &readCounter{View: newView(t)}
	w := newAttemptsWorld(t, v)
	events := w.publish(NewEvent{}, NewEvent{})
	w.answer(events[0].Position, FailureNack)
	v.records = 0
	w.answer(events[1].Position, 0)
	if v.records > 0 {
		t.Errorf("the ack has read %d records", v.records)
	}
}
