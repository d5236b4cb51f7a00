package timeline

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// suspendParent suspends a workflow with one step, and returns the write that wakes it.
func (w *waitingWorld) suspendParent(p base.Position, delayMS int64) RecordWrite {
	seen := Suspension{Steps: 1, UntilMS: w.nowMS + delayMS}
	suspension := w.delivered(p, RecordWrite{Action: ActionSuspendWorkflow, Suspension: seen})
	w.wantApplied(Retrying, suspension)
	return suspension.Wake()
}

func TestWakeEndsItsSuspension(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	p := w.startWorkflow()
	w.wantApplied(Done, w.suspendParent(p, 60_000))
	if got := w.job(Ref{Position: p}); got.Status != StatusReady || got.Failures != 0 {
		t.Errorf("the parent is %+v", got)
	}
}

func TestLateWakeChangesNothing(t *testing.T) {
	for name, moveOn := range map[string]func(*waitingWorld, base.Position){
		"sleep":   func(w *waitingWorld, p base.Position) { w.suspendParent(p, oneDayMS) },
		"snooze":  func(w *waitingWorld, p base.Position) { w.answer(p, FailureSnooze) },
		"backoff": func(w *waitingWorld, p base.Position) { w.answer(p, FailureNack) },
		"death":   func(w *waitingWorld, p base.Position) { w.answer(p, FailureGiveUp) },
		"finish":  func(w *waitingWorld, p base.Position) { w.want(Done, p, RecordWrite{Action: ActionFinish}) },
		"cancel":  func(w *waitingWorld, p base.Position) { w.cancel(Ref{Position: p}, true) },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWaitingWorld(t, newView(t), Policy{})
			w.workflows = true
			p := w.startWorkflow()
			wake := w.suspendParent(p, 60_000)
			w.wantApplied(Done, wake)
			moveOn(w, p)
			before := w.job(Ref{Position: p})
			w.wantApplied(Done, wake)
			if got := w.job(Ref{Position: p}); got.Status == StatusReady || !reflect.DeepEqual(got, before) {
				t.Errorf("the wake has changed the parent from %+v to %+v", before, got)
			}
		})
	}
}
