package dispatch

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (f *fixture) explain(pos base.Position) wire.Explanation {
	f.t.Helper()
	x, err := f.d.Explain(f.now, f.e, modelParts[0], 1, pos)
	must(f.t, err)
	return x
}

func (f *fixture) wantReason(pos base.Position, want timeline.WaitReason) {
	f.t.Helper()
	if got := f.explain(pos); got != (wire.Explanation{Reason: want}) {
		f.t.Errorf("the job at %v has the explanation %+v, want the reason %d", pos, got, want)
	}
}

// Most jobs of the busy key wait on disk. Those of other keys are held back only by the worker.
func TestExplainBlamesOnlyTheJobsOwnKey(t *testing.T) {
	for _, p := range keyedPolicies {
		w := newWorker(t, p)
		busy := w.keyed(slices.Repeat([]string{"a"}, 10*smallWindow)...)
		w.ask(2)
		w.keyed("b")
		w.ask(0)
		free := w.keyed("c")[0]
		w.ask(0)
		if w.d.partitionFor(modelParts[0], 1).items[busy[5*smallWindow]] != nil {
			t.Fatal("the backlog is in memory")
		}
		if w.explain(busy[0]).Running == nil {
			t.Error("the first job is not running")
		}
		w.wantReason(busy[1], timeline.WaitKey)
		w.wantReason(busy[5*smallWindow], timeline.WaitKey)
		w.wantReason(free, timeline.WaitBusyWorkers)
	}
}

func TestExplainFindsEarlierJobsOfAKeyThatItDoesNotTrack(t *testing.T) {
	for _, backlog := range []int{1, 10 * smallWindow} {
		w := newWorker(t, timeline.Policy{Mode: timeline.Ordered})
		snoozed := w.keyed(slices.Repeat([]string{"a"}, 1+backlog)...)
		w.answer(&w.ask(2)[0], time.Hour)
		w.changeLeader()
		unread := w.keyed("b", "c", "b")
		w.wantReason(snoozed[backlog], timeline.WaitKey)
		w.wantReason(unread[1], timeline.WaitBusyWorkers)
		w.wantReason(unread[2], timeline.WaitKey)
	}
}

func TestExplainGivesMembersTimeToFindANewLeader(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{Mode: timeline.Ordered})
	pos := f.keyed("a")[0]
	must(t, f.d.Resume(f.times(), f.e, modelParts))
	f.wantReason(pos, 0)
	f.expire(f.d.opts.SessionTimeout)
	if x := f.explain(pos); !x.NoSession {
		t.Errorf("the explanation is %+v", x)
	}
	if !f.d.Idle() || f.d.Opening() != nil {
		t.Error("the explanation has changed the dispatcher")
	}
}

func TestExplainReportsAFullRetryList(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{RetryLimit: 1, RetryLimitSet: true})
	jobs := f.due(0, 2)
	f.open(1, 10, modelParts[0])
	f.pump()
	f.wantReason(jobs[1], timeline.WaitCapacity)
}

func (f *fixture) executionOfNack(d *wire.Delivery, member uint64) timeline.Execution {
	b := timeline.SettleBatch{Partition: d.Partition, Group: 1, Generation: d.Generation, Failures: []timeline.Failure{
		{Position: d.Event.Position, Kind: timeline.FailureNack, Attempt: d.Attempt, Member: member},
	}}
	_, err := f.d.FenceFailures(f.times(), f.e, &b)
	must(f.t, err)
	f.d.AddExecutions(f.nowMS, &b)
	return b.Executions[0]
}

func TestExecutionIsRightOrUnknownAfterAChangeOfLeader(t *testing.T) {
	for _, recorded := range []bool{true, false} {
		f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
		f.due(0, 1)
		f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
		d := &f.send()[1][0].Deliveries[0]
		f.tell(1, SessionUpdate{Taken: math.MaxUint64, Takers: []wire.Taker{{Below: 1, Name: "ada"}}})
		var want timeline.Execution
		if recorded {
			f.d.Yield(f.now)
			want = timeline.Execution{StartedMS: f.nowMS, Worker: "ada"}
		}
		// The second leader passes on no more than it knows.
		for range 2 {
			f.commitAssignments(f.nowMS)
			f.nowMS += 500
			f.d = New(f.d.opts)
			f.d.RecordsAttempts = true
			must(t, f.d.Resume(f.times(), f.e, modelParts))
			if got := f.executionOfNack(d, 5); got != want {
				t.Errorf("the execution is %+v, want %+v", got, want)
			}
			f.d.record(f.d.partitionFor(d.Partition, 1).items[d.Event.Position])
		}
		if got := f.executionOfNack(d, 6); got != (timeline.Execution{}) {
			t.Errorf("the nack of another member has the execution %+v", got)
		}
		for range 2 { // The first call abandons the session, which starts a presumed deadline.
			f.now = f.now.Add(2 * time.Minute)
			f.d.Expire(f.now, func(Batch) {})
		}
		if got := f.d.Reports().Batches[0].Executions[0]; got != want {
			t.Errorf("the missed deadline has the execution %+v, want %+v", got, want)
		}
	}
}

func TestLateAnswerDoesNotGetTheExecutionOfTheNextDelivery(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 1000, BackoffMS: 1})
	f.due(0, 1)
	f.open(1, 2, modelParts[0])
	first := &f.pump()[1][0].Deliveries[0]
	f.expire(time.Second)
	second := &f.pump()[1][0].Deliveries[0]
	late := f.executionOfNack(first, 0)
	current := f.executionOfNack(second, 0)
	if late.StartedMS != 0 || current.StartedMS != f.nowMS {
		t.Errorf("at %d, the executions are %+v and %+v", f.nowMS, late, current)
	}
}

func TestPlainAckOfAFirstDeliveryGetsNoExecution(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	jobs := f.due(0, 2)
	f.open(1, 2, modelParts[0])
	f.pump()
	b := timeline.SettleBatch{Partition: modelParts[0], Group: 1}
	b.Failures = []timeline.Failure{{Position: jobs[0], Kind: timeline.FailureNack, Attempt: 1}}
	f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{b}})
	b = timeline.SettleBatch{Partition: modelParts[0], Group: 1, Acks: jobs[1:]}
	if added := f.d.AddExecutions(f.nowMS, &b); added {
		t.Errorf("the ack has the executions %+v", b.Executions)
	}
}
