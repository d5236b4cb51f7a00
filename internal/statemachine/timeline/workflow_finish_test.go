package timeline

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
)

// finishWorkflow returns from the function after it has read random signals.
func (j *modelRecord) finishWorkflow(t *rapid.T, w *waitingWorld) {
	if !j.workflow {
		t.Skip()
	}
	finish := &Finish{Run: rapid.Uint32Range(0, 2).Draw(t, "run")}
	var unread []RecordWrite
	readsCarried := false
	for i, signal := range j.signals {
		if rapid.Bool().Draw(t, "read") {
			finish.Signals = append(finish.Signals, uint32(i))
			readsCarried = readsCarried || i < j.carried
		} else {
			unread = append(unread, signal)
		}
	}
	write := w.delivered(j.now, RecordWrite{Action: ActionFinish, Finish: finish, HasValue: true, Value: []byte("1")})
	first := slices.IndexFunc(unread, func(signal RecordWrite) bool { return signal.Start != nil })
	switch {
	case first < 0, j.cancelling:
		w.wantApplied(Done, write)
		w.wantApplied(Already, write)
		j.ended = StatusSucceeded
		j.result = "1"
	case j.carried > 0 && !readsCarried:
		w.wantApplied(SignalsUnread, write)
		w.wantApplied(Dead, write)
		j.ended = StatusDead
		j.carried = 0
	default:
		w.wantApplied(Restarted, write)
		w.wantApplied(Expired, write)
		j.steps = map[string]string{"#0": string(history.RestartEntry(finish.Run+1, unread[first].Start))}
		j.signals = unread
		j.carried = len(unread)
		j.wakeMS = 0
		j.backoffMS = 0
	}
}

// wantLateSignalRejected checks that a transaction cannot signal the job, which has ended.
func (j *modelRecord) wantLateSignalRejected(t *rapid.T, w *waitingWorld) {
	_, err := w.prewrite(j.now, RecordWrite{Action: ActionSignal, Name: "go too late"})
	if err == nil {
		t.Fatal("a transaction can signal a job that has ended")
	}
	if item := fault.As(err).Item; item.Reason != fault.Invalid || item.Result != uint8(Already) {
		t.Fatalf("the transaction is rejected with %+v", item)
	}
}

// startSignal returns a signal whose start has the argument n.
func startSignal(n uint64) RecordWrite {
	return RecordWrite{
		Action: ActionSignal, Name: "go", Sender: base.RequestID{Client: 1, Number: n},
		Start: history.NewStart(fmt.Append(nil, n)),
	}
}

func finishAfter(signals ...uint32) RecordWrite {
	return RecordWrite{Action: ActionFinish, Finish: &Finish{Signals: signals}}
}

func newWorkflowWorld(t *testing.T) (*waitingWorld, base.Position) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	return w, w.startWorkflow()
}

func TestFinishRestartsUntilARunReadsNothing(t *testing.T) {
	w, p := newWorkflowWorld(t)
	for n := range uint64(3) {
		w.want(Done, p, startSignal(n))
	}
	w.want(Restarted, p, finishAfter(0))
	job := w.job(Ref{Position: p})
	if first := string(job.Steps[0].Value); first != `{"version":2,"restart":{"run":1,"args":1}}` {
		t.Errorf("the new run begins with %s", first)
	}
	w.want(Done, p, startSignal(0)) // The resent signal must not return.
	w.want(Restarted, p, finishAfter(0))

	w.want(Done, p, startSignal(3))
	w.want(SignalsUnread, p, finishAfter(1))
	job = w.job(Ref{Position: p})
	if job.Status != StatusDead || !strings.Contains(job.Error, "signalOrStart") || len(job.Signals) != 2 {
		t.Errorf("the job is %+v", job)
	}
	w.deadLetterOp(DeadLetterOp{Retry: &p})
	w.want(Restarted, p, finishAfter(1))
	w.want(Done, p, finishAfter(0))
	w.wantNoRecords()
}

func TestFinishWithoutItsSignalsEndsTheJob(t *testing.T) {
	w, p := newWorkflowWorld(t)
	w.want(Done, p, startSignal(0))
	w.want(Done, p, RecordWrite{Action: ActionFinish})
}

func TestFinishLosesNoSignalBesideAnotherGroup(t *testing.T) {
	w, p := newWorkflowWorld(t)
	w.check(ApplyCreateGroup(w.env(),
		&CreateGroup{Group: 2, Start: Start{Rule: StartEarliest}, Partitions: []base.PartitionID{testPartition}}))
	second := w.delivered(p, RecordWrite{Action: ActionStep, Name: "#0"})
	second.Group = 2
	w.wantApplied(Done, second)
	w.want(Done, p, startSignal(0))
	w.want(Done, p, startSignal(1))
	w.want(SignalsShared, p, finishAfter(0))
	if job := w.job(Ref{Position: p}); job.Status != StatusDead || len(job.Signals) != 2 {
		t.Errorf("the job is %+v", job)
	}

	w.deadLetterOp(DeadLetterOp{Retry: &p})
	w.want(Done, p, finishAfter(0, 1))
	w.want(Already, p, startSignal(2))
	w.check(ApplyCreateGroup(w.env(), &CreateGroup{
		Group: 1, Start: Start{Rule: StartEarliest}, Policy: Policy{HoldsIDs: true},
		Partitions: []base.PartitionID{testPartition},
	}))
	w.want(Already, p, RecordWrite{Action: ActionSignal, Name: "go"})
}

func TestStartsCountAgainstTheLimitOfSignals(t *testing.T) {
	w, p := newWorkflowWorld(t)
	for n := range uint64(MaxRecordBytes/history.MaxStartBytes + 1) {
		signal := startSignal(n)
		signal.Start = make([]byte, history.MaxStartBytes)
		want := Done
		if n == MaxRecordBytes/history.MaxStartBytes {
			want = OverLimit
		}
		w.want(want, p, signal)
	}
}
