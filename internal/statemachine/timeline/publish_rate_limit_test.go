package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// wantCounted checks how often the rate limit would count an event at the given feature level.
func (w *waitingWorld) wantCounted(level uint32, e NewEvent, want int) {
	w.t.Helper()
	b := &Batch{Partition: testPartition, Events: []NewEvent{e}}
	f, err := NewForecast(w.v, at(w.nowMS), &w.policy, level, b)
	w.check(err)
	n, _, err := f.Accepts(b.Events)
	w.check(err)
	if n != want {
		w.t.Errorf("the forecast counts %d events, want %d", n, want)
	}
}

func TestForecastCreditsReplacedEventsAtEveryLevel(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.policy = base.TopicPolicy{QuotaBytes: 1500}
	e := NewEvent{MessageID: "a", DelayMS: 1000, Replace: true, Payload: make([]byte, 1000)}
	w.publish(e)
	w.wantCounted(Level-1, e, 1)
}

func TestForecastDoesNotCountTheDuplicateOfARunningWorkflow(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.workflows = true
	e := NewEvent{MessageID: "a", Headers: workflowHeaders}
	w.publish(e)
	w.pass(2 * w.policy.DedupWindowMS)
	w.wantCounted(WorkflowLevel-1, e, 1)
	w.wantCounted(WorkflowLevel, e, 0)
	if got := w.publish(e)[0].Outcome; got != OutcomeDuplicate {
		t.Errorf("the publish has the outcome %d, want a duplicate", got)
	}
}
