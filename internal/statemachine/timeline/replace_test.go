package timeline

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// After the cancel of a replacement, its ID leads to the newest predecessor. That job can end and
// be deleted while another group still runs an older one.
func outliveTheJobThatAnIDNames(t *testing.T) (w *waitingWorld, running base.Position) {
	policy := Policy{MaxAttempts: 10, MaxDeliveries: 10}
	w = newWaitingWorld(t, newView(t), policy)
	w.level = ReplaceLevel
	w.policy.DedupWindowMS = 7 * oneDayMS
	w.check(ApplyCreateGroup(w.env(), &CreateGroup{
		Group: 2, Start: Start{Rule: StartEarliest}, Policy: policy, Partitions: []base.PartitionID{testPartition},
	}))
	replace := func(delayMS int64) base.Position {
		w.nowMS++
		return w.publish(NewEvent{MessageID: "a", Replace: true, DelayMS: delayMS})[0].Position
	}
	// answer acks a delivery if the kind is 0.
	answer := func(group base.GroupID, pos base.Position, kind FailureKind) {
		g, _, err := ReadGroup(w.v, testPartition, group)
		w.check(err)
		b := SettleBatch{Partition: testPartition, Group: group, Generation: InRound(g.Generation, AnyRound)}
		if kind == 0 {
			b.Acks = []base.Position{pos}
		} else {
			b.Failures = []Failure{{Position: pos, Kind: kind, Attempt: 1}}
		}
		_, err = ApplySettle(w.env(), &Settle{Batches: []SettleBatch{b}})
		w.check(err)
	}

	running = replace(0)
	answer(1, running, 0)
	answer(2, running, FailureNack) // Its retry has a copy of the event.
	spared := replace(0)
	cancelled := replace(1000)
	_, err := ApplyCancel(w.env(), &Cancel{Partition: testPartition, Events: []Ref{{Position: cancelled}}})
	w.check(err)
	answer(1, spared, 0)
	answer(2, spared, FailureUntaken)
	w.pass(2 * oneDayMS)
	return w, running
}

func TestReplacementWaitsForJobThatOutlivesTheOneThatItsIDNames(t *testing.T) {
	w, running := outliveTheJobThatAnIDNames(t)
	published := w.publish(NewEvent{MessageID: "a", Replace: true})
	newest, _, err := ReadEvent(w.v, testPartition, published[0].Position)
	w.check(err)
	if want := []base.Position{running}; !slices.Equal(newest.Predecessors, want) {
		t.Errorf("the replacement waits for %v, want %v", newest.Predecessors, want)
	}
}

func TestCancelReachesJobThatOutlivesTheOneThatItsIDNames(t *testing.T) {
	w, running := outliveTheJobThatAnIDNames(t)
	changes, err := ApplyCancel(w.env(), &Cancel{Partition: testPartition, Events: []Ref{{MessageID: "a"}}})
	w.check(err)
	g, _, err := ReadGroup(w.v, testPartition, 2)
	w.check(err)
	unfinished, err := FirstUnfinished(w.v, testPartition, &g, []base.Position{running})
	w.check(err)
	if unfinished == running {
		t.Errorf("the job can still run after a cancel with the result %v", changes)
	}
}
