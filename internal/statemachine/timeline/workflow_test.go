package timeline

import (
	"cmp"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
)

var workflowHeaders = []Header{{Name: "task", Value: []byte("almanac.workflow/order")}}

// modelWorkflow is the part of a modelRecord that only workflows use.
type modelWorkflow struct {
	workflow   bool
	signals    []RecordWrite
	carried    int // the number of signals for which a finish has restarted the job
	cancelling bool
	wakeMS     int64 // the end of the current suspension
}

func (w *waitingWorld) cancel(ref Ref, force bool) ChangeResult {
	changes, err := ApplyCancel(w.env(), &Cancel{
		Partition: testPartition, Events: []Ref{ref}, Force: force,
	})
	w.check(err)
	return changes[0].Result
}

// transact commits a transaction with one item, or returns its rejection.
func (w *waitingWorld) transact(it Item) (Ended, error) {
	commit, err := w.prewriteItem(it)
	if err != nil {
		return Ended{}, err
	}
	return commit(), nil
}

func (j *modelRecord) matchesWorkflow(got *JobView) bool {
	same := func(e Entry, sent RecordWrite) bool { return e.Name == sent.Name && slices.Equal(e.Value, sent.Value) }
	return slices.EqualFunc(got.Signals, j.signals, same) && int(got.SignalCount) == len(j.signals) &&
		got.Cancelling == (j.cancelling && j.ended == 0)
}

// signalWorkflow sends a new signal, with or without a transaction, or resends an earlier one.
func (j *modelRecord) signalWorkflow(t *rapid.T, w *waitingWorld) {
	n := len(j.signals)
	i := rapid.IntRange(0, 2*n).Draw(t, "resent")
	if i < n && j.signals[i].Sender != (base.RequestID{}) {
		w.want(Done, j.now, j.signals[i])
		return
	}
	name := rapid.SampledFrom([]string{"go", "stop"}).Draw(t, "name")
	signal := RecordWrite{Action: ActionSignal, Name: name, Value: fmt.Append(nil, n)}
	if rapid.Bool().Draw(t, "transaction") {
		_, err := w.transact(Item{Record: new(w.delivered(j.now, signal))})
		w.check(err)
	} else {
		w.senders++
		signal.Sender = base.RequestID{Client: 1, Number: uint64(w.nowMS)<<base.RequestBits + w.senders}
		if rapid.Bool().Draw(t, "start") {
			signal.Start = history.NewStart(fmt.Append(nil, w.senders))
		}
		w.want(Done, j.now, signal)
	}
	j.signals = append(j.signals, signal)
	j.wakeMS = 0
}

// stepOutcome returns the outcome of a step with a new name.
func (j *modelRecord) stepOutcome(step *RecordWrite) Outcome {
	if step.KnownSignals != nil && int(*step.KnownSignals) == len(j.signals) && !j.cancelling {
		return UpToDate
	}
	return Done
}

// suspendWorkflow may miss the newest step, the newest signal or the cancel. It may store a step.
func (j *modelRecord) suspendWorkflow(t *rapid.T, w *waitingWorld) {
	all := Suspension{Steps: uint32(len(j.steps)), Signals: uint32(len(j.signals)), Cancelling: j.cancelling}
	all.UntilMS = rapid.SampledFrom([]int64{0, 1, w.nowMS + 1, w.nowMS + oneDayMS, MaxDueMS}).Draw(t, "until")
	seen := all
	switch rapid.SampledFrom([]string{"", "", "step", "signal", "cancel"}).Draw(t, "missed") {
	case "step":
		seen.Steps -= min(seen.Steps, 1)
	case "signal":
		seen.Signals -= min(seen.Signals, 1)
	case "cancel":
		seen.Cancelling = false
	}
	write := RecordWrite{Action: ActionSuspendWorkflow, Suspension: seen}
	if rapid.Bool().Draw(t, "with a step") {
		write.WithStep = true
		write.Name = fmt.Sprint("wait ", len(j.steps))
		write.Value = []byte("began")
		j.steps[write.Name] = "began"
	}
	w.want(Retrying, j.now, write)
	j.wakeMS, j.backoffMS = 0, 0
	if seen == all {
		j.wakeMS = min(cmp.Or(all.UntilMS, MaxDueMS), w.nowMS+MaxWaitMS)
	}
}

// cancel cancels an unfinished or dead job without force.
func (j *modelRecord) cancel(t *rapid.T, w *waitingWorld) {
	want := ResultCancelling
	switch started := j.workflow && len(j.steps) > 0; {
	case !started:
		want, j.ended = ResultDelivered, StatusCancelled
	case !j.cancelling:
		j.cancelling = true
		j.wakeMS, j.backoffMS = 0, 0
	}
	var got ChangeResult
	ref := Ref{MessageID: j.id}
	if rapid.Bool().Draw(t, "transaction") {
		ended, err := w.transact(Item{Cancel: &ref, IfPending: true, IfUnfinished: true})
		w.check(err)
		got = ended.Cancelled[0].Result
	} else {
		got = w.cancel(ref, false)
	}
	if got != want {
		t.Fatalf("the cancel has the result %d, want %d", got, want)
	}
}

func (j *modelRecord) endCleanup(w *waitingWorld) {
	if !j.cancelling {
		w.want(NotCancelling, j.now, RecordWrite{Action: ActionCancel})
		return
	}
	w.want(Done, j.now, RecordWrite{Action: ActionCancel})
	w.want(Already, j.now, RecordWrite{Action: ActionCancel})
	j.ended = StatusCancelled
}

// reuseID publishes a workflow with the ID of an unfinished or dead job, which must have no effect.
func (j *modelRecord) reuseID(t *rapid.T, w *waitingWorld) {
	e := NewEvent{MessageID: j.id, Headers: workflowHeaders, Replace: rapid.Bool().Draw(t, "replace")}
	got := w.publish(e)[0]
	ended, err := w.transact(Item{Publish: &e})
	ok := got == Published{Outcome: OutcomeDuplicate, Position: j.now, Handle: j.handle} && err == nil
	// TestIDsMatchModel has the exact rules.
	mayBeRefused := !j.workflow || j.cancelling || w.job(Ref{Position: j.now}).Status == StatusDead
	if e.Replace || (mayBeRefused && !ok) {
		ok = got.Outcome == OutcomeRejected && err != nil && fault.As(err).Item.Reason == fault.Invalid
	}
	if !ok || ended.New > 0 {
		t.Fatalf("a publish has the result %+v, and a transaction %+v and %v", got, ended, err)
	}
}

// startWorkflow publishes the workflow "a", and stores its first step.
func (w *waitingWorld) startWorkflow() base.Position {
	p := w.publish(NewEvent{MessageID: "a", Headers: workflowHeaders})[0].Position
	w.want(Done, p, RecordWrite{Action: ActionStep, Name: "#0"})
	return p
}

func TestWorkflowHoldsItsIDUntilItEnds(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	w.policy.DedupWindowMS = base.WhilePending
	due := NewEvent{MessageID: "a", Headers: workflowHeaders}
	pending, replacement := due, due
	pending.DelayMS, replacement.Replace = 10, true
	for range 2 {
		got := w.publish(pending, replacement, due, replacement)
		for i, want := range []PublishOutcome{OutcomePublished, OutcomeReplaced, OutcomeDuplicate, OutcomeRejected} {
			if got[i].Outcome != want {
				t.Fatalf("event %d has the result %+v", i, got[i])
			}
		}
		w.want(Done, got[1].Position, RecordWrite{Action: ActionFinish})
		w.pass(1)
	}
}

func TestWorkflowSuspensionsCountAgainstNoLimit(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{MaxAttempts: 2, MaxDeliveries: 2})
	w.workflows = true
	p := w.startWorkflow()
	for range 10 {
		w.want(Retrying, p, RecordWrite{Action: ActionSuspendWorkflow})
	}
	w.answer(p, FailureNack)
	if got := w.job(Ref{Position: p}); got.Status != StatusBackoff || got.Failures != 1 {
		t.Errorf("the job is %+v", got)
	}
}

func TestStepIsNotUpToDateWhileATransactionCancelsItsWorkflow(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	p := w.startWorkflow()
	w.want(UpToDate, p, RecordWrite{Action: ActionStep, Name: "#1", KnownSignals: new(uint32)})
	_, err := w.prewriteItem(Item{Cancel: &Ref{MessageID: "a"}, IfPending: true, IfUnfinished: true})
	w.check(err)
	w.want(Done, p, RecordWrite{Action: ActionStep, Name: "#2", KnownSignals: new(uint32)})
}

func TestSuspensionDelaysItsJobOnlyAfterItsOwnStep(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	p := w.startWorkflow()
	want := func(status JobStatus, steps int) {
		t.Helper()
		if got := w.job(Ref{Position: p}); got.Status != status || len(got.Steps) != steps {
			t.Fatalf("the job has the status %d and %d steps", got.Status, len(got.Steps))
		}
	}
	write := RecordWrite{Action: ActionSuspendWorkflow, WithStep: true, Name: "#1", Suspension: Suspension{Steps: 1}}

	resent := w.delivered(p, write)
	w.apply(resent)
	w.apply(resent)
	want(StatusSnoozed, 2)

	w.want(Retrying, p, write) // Another attempt has not seen that step.
	want(StatusReady, 2)

	write.Name = "#2"
	write.Value = make([]byte, MaxRecordBytes+1)
	write.Suspension.Steps = 2
	w.want(OverLimit, p, write)
	want(StatusReady, 2)
}

func TestWorkflowIsCancelledOnceAllGroupsHaveCleanedUp(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	w.check(ApplyCreateGroup(w.env(),
		&CreateGroup{Group: 2, Start: Start{Rule: StartEarliest}, Partitions: []base.PartitionID{testPartition}}))
	p := w.startWorkflow()
	second := w.delivered(p, RecordWrite{Action: ActionStep, Name: "#0"})
	second.Group = 2
	w.apply(second)
	w.cancel(Ref{Position: p}, false)
	w.want(Done, p, RecordWrite{Action: ActionCancel})
	second.Action = ActionCancel
	if got := w.apply(second); got != Done {
		t.Errorf("the second group's end has the outcome %d", got)
	}
	if got := w.cancel(Ref{Position: p}, false); got != ResultAlreadyCancelled {
		t.Errorf("another cancel has the result %d", got)
	}
}

func TestRepeatedCancelSparesFailedCleanup(t *testing.T) {
	failCleanup := func() (*waitingWorld, Ref) {
		w := newWaitingWorld(t, newView(t), Policy{})
		w.workflows = true
		job := Ref{Position: w.startWorkflow()}
		w.cancel(job, false)
		w.answer(job.Position, FailureGiveUp)
		return w, job
	}
	wantStatus := func(w *waitingWorld, job Ref, want JobStatus) {
		t.Helper()
		if got := w.job(job).Status; got != want {
			t.Errorf("the job has the status %d, want %d", got, want)
		}
	}

	w, job := failCleanup()
	w.cancel(job, false)
	wantStatus(w, job, StatusDead)
	w.deadLetterOp(DeadLetterOp{Retry: &job.Position})
	w.want(Done, job.Position, RecordWrite{Action: ActionCancel})
	wantStatus(w, job, StatusCancelled)

	w, job = failCleanup()
	w.cancel(job, true)
	wantStatus(w, job, StatusCancelled)

	w, job = failCleanup()
	earlier := NewEnv(w.v, at(w.nowMS), &w.policy, FailedCleanupLevel-1, true)
	_, err := ApplyCancel(earlier, &Cancel{Partition: testPartition, Events: []Ref{job}})
	w.check(err)
	wantStatus(w, job, StatusCancelled)
}

func TestFirstCancelSparesDeadWorkflow(t *testing.T) {
	cancelDead := func(level uint32, force bool) (*waitingWorld, Ref) {
		w := newWaitingWorld(t, newView(t), Policy{})
		w.level = level
		job := Ref{Position: w.startWorkflow()}
		w.answer(job.Position, FailureGiveUp)
		w.cancel(job, force)
		return w, job
	}
	wantStatus := func(w *waitingWorld, job Ref, want JobStatus) {
		t.Helper()
		if got := w.job(job).Status; got != want {
			t.Errorf("the job has the status %d, want %d", got, want)
		}
	}

	w, job := cancelDead(DeadWorkflowLevel, false)
	wantStatus(w, job, StatusDead)
	w.deadLetterOp(DeadLetterOp{Retry: &job.Position})
	w.want(Done, job.Position, RecordWrite{Action: ActionCancel})
	wantStatus(w, job, StatusCancelled)

	w, job = cancelDead(DeadWorkflowLevel, false)
	w.deadLetterOp(DeadLetterOp{Numbers: []uint64{0}})
	wantStatus(w, job, StatusFinished)

	w, job = cancelDead(DeadWorkflowLevel, true)
	wantStatus(w, job, StatusCancelled)

	w, job = cancelDead(DeadWorkflowLevel-1, false)
	wantStatus(w, job, StatusCancelled)
}

func TestLongJobKeepsItsEvent(t *testing.T) {
	ends := map[string]func(*waitingWorld, base.Position){
		"finish": func(w *waitingWorld, p base.Position) { w.want(Done, p, RecordWrite{Action: ActionFinish}) },
		"cleanup": func(w *waitingWorld, p base.Position) {
			w.cancel(Ref{Position: p}, false)
			w.want(Done, p, RecordWrite{Action: ActionCancel})
		},
		"force": func(w *waitingWorld, p base.Position) { w.cancel(Ref{Position: p}, true) },
	}
	for name, end := range ends {
		// The event's retention of a day ends after the job in one case, and before it in the other.
		for _, durationMS := range []int64{oneDayMS * 3 / 4, 3 * oneDayMS} {
			w := newWaitingWorld(t, newView(t), Policy{})
			w.workflows = true
			p := w.startWorkflow()
			w.want(Retrying, p, RecordWrite{Action: ActionSuspendWorkflow})
			w.pass(durationMS)
			end(w, p)
			w.pass(oneDayMS / 2)

			found, ok, err := Find(w.v, testPartition, w.nowMS, &Ref{MessageID: "a"})
			w.check(err)
			if !ok || !IsWorkflow(found.Headers) || found.Flags.Withdrawn() == (name == "finish") {
				t.Errorf("after a %s at %d ms, the event is %+v", name, durationMS, found)
			}
			if steps := w.job(Ref{Position: p}).Steps; len(steps) != 1 {
				t.Errorf("after a %s, the steps are %+v", name, steps)
			}
			query := &SucceededQuery{Group: 1, Before: JobEnd{MS: w.nowMS}, Limit: 10}
			page, err := ReadSucceeded(w.v, testPartition.Topic, testPartition.Partition, testPartition.Partition+1, query)
			w.check(err)
			if listed := len(page.Jobs) == 1 && IsWorkflow(page.Jobs[0].Event.Headers); listed != (name == "finish") {
				t.Errorf("after a %s, the succeeded jobs are %+v", name, page.Jobs)
			}
			w.wantNoRecords()
		}
	}
}
