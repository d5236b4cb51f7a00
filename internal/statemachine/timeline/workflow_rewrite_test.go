package timeline

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// rewindOf returns a rewind of the current history of the job at p.
func (w *waitingWorld) rewindOf(p base.Position, keep int, entries ...[]byte) RecordWrite {
	steps := w.job(Ref{Position: p}).Steps
	return RecordWrite{
		Partition: testPartition, Group: 1, Event: Ref{Position: p}, Action: ActionRewrite,
		Rewrite: &Rewrite{Seen: uint32(len(steps)), LastMS: steps[len(steps)-1].AtMS, Keep: uint32(keep), Entries: entries},
	}
}

func (w *waitingWorld) wantApplied(want Outcome, write RecordWrite) {
	w.t.Helper()
	if got := w.apply(write); got != want {
		w.t.Fatalf("%+v with %+v has the outcome %d, want %d", write, write.Rewrite, got, want)
	}
}

func (j *modelRecord) restart(t *rapid.T, w *waitingWorld) {
	if !j.workflow {
		t.Skip()
	}
	x := &Rewrite{Seen: uint32(len(j.steps)), Entries: [][]byte{fmt.Append(nil, "run", w.nowMS)}}
	outdated := *x
	outdated.Seen++
	w.want(Duplicate, j.now, RecordWrite{Action: ActionRewrite, Rewrite: &outdated})

	write := w.delivered(j.now, RecordWrite{Action: ActionRewrite, Rewrite: x})
	j.rewrite(t, w, write)
	w.wantApplied(Expired, write)
}

func (j *modelRecord) rewind(t *rapid.T, w *waitingWorld) {
	if !j.workflow || len(j.steps) == 0 {
		t.Skip()
	}
	keep := rapid.IntRange(0, len(j.steps)).Draw(t, "keep")
	write := w.rewindOf(j.now, keep, []byte("kept"), []byte("note"))
	rival := w.rewindOf(j.now, keep, []byte("kept"), []byte("another note"))
	entry, _, err := ReadRetry(w.v, testPartition, 1, j.now)
	w.check(err)
	if j.ended == 0 && entry.Deliveries == 0 && !entry.Replayed { // Its first delivery has not ended.
		w.wantApplied(NotFound, write)
		return
	}
	j.rewrite(t, w, write)
	w.wantApplied(Done, write) // The comparison with the model shows that this changes nothing.
	w.wantApplied(Duplicate, rival)
}

// rewrite applies a restart or a rewind that deletes random signals.
func (j *modelRecord) rewrite(t *rapid.T, w *waitingWorld, write RecordWrite) {
	x := write.Rewrite
	var kept, deleted []RecordWrite
	for i, signal := range j.signals {
		if rapid.Bool().Draw(t, "delete") {
			x.Signals = append(x.Signals, uint32(i))
			deleted = append(deleted, signal)
			if i < j.carried {
				j.carried = 0
			}
		} else {
			kept = append(kept, signal)
		}
	}
	for _, step := range w.job(Ref{Position: j.now}).Steps[x.Keep:] {
		delete(j.steps, step.Name)
	}
	for i, value := range x.Entries {
		j.steps[history.EntryName(int(x.Keep)+i)] = string(value)
	}
	stale := w.delivered(j.now, RecordWrite{Action: ActionStep, Name: "stale"})
	w.wantApplied(Done, write)
	w.wantApplied(Expired, stale)
	for _, signal := range deleted {
		mayResend := w.nowMS-signal.Sender.Since().Millis() <= 5*minuteMS
		if signal.Sender != (base.RequestID{}) && mayResend {
			w.want(Done, j.now, signal)
		}
	}
	j.signals = kept
	j.ended = 0
	j.wakeMS = 0
	j.backoffMS = 0
	if got := w.job(Ref{Position: j.now}); got.Failures != 0 || got.Error != "" {
		t.Fatalf("the job has kept its failures: %+v", got)
	}
}

func TestRewriteKeepsSignalsThatAnotherGroupNeeds(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	w.check(ApplyCreateGroup(w.env(),
		&CreateGroup{Group: 2, Start: Start{Rule: StartEarliest}, Partitions: []base.PartitionID{testPartition}}))
	p := w.startWorkflow()
	w.want(Done, p, RecordWrite{Action: ActionSignal, Name: "go"})
	second := w.delivered(p, RecordWrite{Action: ActionStep, Name: "#0"})
	second.Group = 2
	w.wantApplied(Done, second)

	restart := &Rewrite{Seen: 1, Entries: [][]byte{{1}}, Signals: []uint32{0}}
	w.want(SignalsShared, p, RecordWrite{Action: ActionRewrite, Rewrite: restart})
	second.Action = ActionFinish
	w.wantApplied(Done, second)
	w.want(Done, p, RecordWrite{Action: ActionRewrite, Rewrite: restart})
}

func TestRewriteWaitsForTransactionalStep(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	p := w.startWorkflow()
	commit, err := w.prewrite(p, RecordWrite{Action: ActionStep, Name: "#1"})
	w.check(err)
	w.answer(p, FailureGiveUp)
	rewind := w.rewindOf(p, 0, []byte{1})
	w.wantApplied(Locked, rewind)
	commit()
	w.wantApplied(Duplicate, rewind)
}

func TestRewindLeavesAFullOrCancelledJobDead(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	p := w.startWorkflow()
	w.answer(p, FailureGiveUp)
	w.wantApplied(OverLimit, w.rewindOf(p, 1, slices.Repeat([][]byte{{1}}, MaxEntries)...))
	w.wantApplied(OverLimit, w.rewindOf(p, 1, make([]byte, MaxRecordBytes+1)))
	w.cancel(Ref{Position: p}, true)
	w.wantApplied(Already, w.rewindOf(p, 1, []byte{1}))
	if g := w.group(); g.Dead != 1 || g.Retrying != 0 {
		t.Errorf("the group is %+v", g)
	}
}

func TestSweepForgetsDeletedSignals(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	p := w.startWorkflow()
	w.want(Done, p, RecordWrite{Action: ActionSignal, Name: "go", Sender: base.RequestID{Client: 1}})
	restart := &Rewrite{Seen: 1, Entries: [][]byte{{1}}, Signals: []uint32{0}}
	w.want(Done, p, RecordWrite{Action: ActionRewrite, Rewrite: restart})
	remembered := func() bool {
		suffix, err := firstUnder(w.v, newPartition(testPartition).prefix(keys.FamilyRequest))
		w.check(err)
		return suffix != nil
	}
	if !remembered() {
		t.Fatal("the signal's request is not remembered")
	}
	w.pass(oneDayMS)
	if remembered() {
		t.Error("the signal's request is remembered after a day")
	}
}
