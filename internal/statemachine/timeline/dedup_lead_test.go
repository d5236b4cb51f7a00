package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// newJumpingWorld keeps IDs for a day, events for two days, and dead letters for three.
func newJumpingWorld(t *testing.T) *waitingWorld {
	w := newWaitingWorld(t, newView(t), Policy{DeadRetentionMS: 3 * oneDayMS})
	w.level = KeyedIDLevel
	w.policy = base.TopicPolicy{DedupWindowMS: oneDayMS, RetentionMS: 2 * oneDayMS}
	w.nowMS = 100 * oneDayMS
	return w
}

func (w *waitingWorld) jump(ms int64) {
	w.lead = base.Lead{MS: w.lead.MS + ms, SinceMS: w.nowMS + ms}
	w.pass(ms)
}

func TestJumpDoesNotShortenDeduplicationWindows(t *testing.T) {
	for _, jumpMS := range []int64{oneDayMS / 4, 40 * oneDayMS} {
		w := newJumpingWorld(t)
		want := func(id string, outcome PublishOutcome) {
			t.Helper()
			p := w.publish(NewEvent{MessageID: id})[0]
			if p.Outcome != outcome {
				t.Fatalf("after a jump of %d ms, %s has the outcome %d, want %d", jumpMS, id, p.Outcome, outcome)
			}
			if outcome == OutcomePublished {
				w.answer(p.Position, 0)
			}
		}
		want("before", OutcomePublished)
		w.pass(oneDayMS / 2)
		w.jump(jumpMS)
		want("after", OutcomePublished)
		w.pass(oneDayMS/2 - 1)
		want("before", OutcomeDuplicate)
		w.pass(1)
		want("before", OutcomePublished)
		w.pass(oneDayMS/2 - 1)
		want("after", OutcomeDuplicate)
		w.pass(1)
		want("after", OutcomePublished)
		w.pass(4 * oneDayMS)
		if n := w.records(keys.FamilyMessageID); n != 0 {
			t.Errorf("%d IDs are left", n)
		}
	}
}

func TestCancelFreesIDFromBeforeJump(t *testing.T) {
	w := newJumpingWorld(t)
	w.publish(NewEvent{MessageID: "a"})
	w.jump(40 * oneDayMS)
	_, err := ApplyCancel(w.env(), &Cancel{Partition: testPartition, Events: []Ref{{MessageID: "a"}}})
	w.check(err)
	if p := w.publish(NewEvent{MessageID: "a"})[0]; p.Outcome != OutcomePublished {
		t.Errorf("the outcome is %d", p.Outcome)
	}
}

func TestJumpDoesNotShortenRetention(t *testing.T) {
	w := newJumpingWorld(t)
	want := func(events int, dead uint64) {
		t.Helper()
		// A sweep that the leader did not plan must agree with the planned ones.
		_, err := ApplySweep(w.env(), &Sweep{Partitions: []base.PartitionID{testPartition}})
		w.check(err)
		if n := w.records(keys.FamilyTimeline); n != events || w.group().Dead != dead {
			t.Fatalf("there are %d events and %d dead letters, want %d and %d", n, w.group().Dead, events, dead)
		}
	}
	w.answer(w.publish(NewEvent{})[0].Position, FailureGiveUp)
	w.pass(oneDayMS)
	w.jump(40 * oneDayMS)
	w.answer(w.publish(NewEvent{})[0].Position, FailureGiveUp)
	w.pass(oneDayMS - 1)
	want(2, 2)
	w.pass(1)
	want(1, 2)
	w.pass(oneDayMS)
	want(0, 1)
	w.pass(oneDayMS)
	want(0, 0)
}
