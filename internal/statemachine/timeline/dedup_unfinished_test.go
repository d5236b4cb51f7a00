package timeline

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/property"
)

// publishInTransaction runs both phases of a commit, and calls `between` after the first. It
// returns the outcome that the client is told, and the position of the new event, if there is one.
func (w *waitingWorld) publishInTransaction(e NewEvent, between func()) (PublishOutcome, base.Position) {
	p, err := Prepare(w.env(), []Item{{Partition: testPartition, Publish: &e}})
	w.check(err)
	w.check(p.Rejected(base.RequestID{}))
	attempt := base.Attempt{Random: 1}
	outcome := p.FixOutcomes()[0]
	_, err = p.Mark(base.Holder{Attempt: attempt, At: at(w.nowMS)})
	w.check(err)
	between()
	ending := Ending{Env: w.env(), Attempt: attempt, Committed: at(w.nowMS)}
	ended, _, err := ending.In(base.PointSpan(keys.Partition(testPartition)))
	w.check(err)
	if len(ended[0].Placed) == 0 {
		return outcome, base.Position{}
	}
	return outcome, ended[0].Placed[0]
}

// The model is one job, which is waiting, dead or gone. Months pass, so that its ID expires and
// retention deletes its event.
func TestUniqueJobHoldsItsIDUntilItEnds(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		w := newWaitingWorld(t, newView(outer), Policy{MaxAttempts: 1000, MaxDeliveries: 1000})
		w.policy.DedupWindowMS = rapid.SampledFrom([]int64{base.WhilePending, 1000, 0}).Draw(t, "window")
		var holder base.Position // zero while no job has the ID
		dead := false
		requireRunning := func(t *rapid.T) {
			if holder == (base.Position{}) || dead || holder.DueMS > w.nowMS {
				t.Skip()
			}
		}
		enqueue := func(t *rapid.T) {
			e := NewEvent{MessageID: "a", UniqueWhileUnfinished: true, DelayMS: rapid.Int64Range(0, 1).Draw(t, "delay")}
			var got Published
			if rapid.Bool().Draw(t, "in a transaction") {
				got.Outcome, got.Position = w.publishInTransaction(e, func() {})
			} else {
				twice := w.publish(e, e)
				got = twice[0]
				if twice[1].Outcome != OutcomeDuplicate || twice[1].Position != got.Position {
					t.Fatalf("one command has the results %+v", twice)
				}
			}
			free := holder == base.Position{}
			if (got.Outcome == OutcomePublished) != free || (got.Outcome == OutcomeDuplicate) == free {
				t.Fatalf("the result is %+v, and the holder of the ID is %v", got, holder)
			}
			if free {
				holder = got.Position
			}
			if f, ok, err := Find(w.v, testPartition, w.nowMS, &Ref{MessageID: "a"}); !ok || f.Position != holder {
				t.Fatalf("the ID leads to %+v, %v instead of %v", f, err, holder)
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"enqueue": enqueue,
			"wait":    func(t *rapid.T) { w.pass(rapid.SampledFrom([]int64{1, 2000, 40 * oneDayMS}).Draw(t, "ms")) },
			"fail": func(t *rapid.T) {
				requireRunning(t)
				kind := rapid.SampledFrom([]FailureKind{FailureNack, FailureSnooze, FailureGiveUp}).Draw(t, "kind")
				w.answer(holder, kind)
				dead = kind == FailureGiveUp
			},
			"finish": func(t *rapid.T) {
				requireRunning(t)
				w.answer(holder, 0)
				holder = base.Position{}
			},
			"cancel": func(*rapid.T) {
				_, err := ApplyCancel(w.env(), &Cancel{Partition: testPartition, Events: []Ref{{MessageID: "a"}}})
				w.check(err)
				holder = base.Position{}
				dead = false
			},
			"purge": func(t *rapid.T) {
				if !dead {
					t.Skip()
				}
				purge := &DeadLetterOp{Partition: testPartition, Group: 1, Numbers: []uint64{w.group().NextDead - 1}}
				_, _, err := ApplyDeadLetterOp(w.env(), purge)
				w.check(err)
				holder = base.Position{}
				dead = false
			},
		})
	})
}

// The client has been told that its event is a duplicate.
func TestUniqueDuplicateStaysOneIfItsJobEndsBeforeTheCommit(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	e := NewEvent{MessageID: "a", UniqueWhileUnfinished: true}
	holder := w.publish(e)[0].Position
	outcome, placed := w.publishInTransaction(e, func() { w.answer(holder, 0) })
	if outcome != OutcomeDuplicate || placed != (base.Position{}) {
		t.Errorf("the outcome is %v, and the commit has placed an event at %v", outcome, placed)
	}
}

func TestUniqueEventNeedsAnIDAndExcludesReplace(t *testing.T) {
	for _, e := range []NewEvent{{}, {MessageID: "a", Replace: true}} {
		e.UniqueWhileUnfinished = true
		if f := e.Check(); f == nil || f.Kind != fault.Invalid {
			t.Errorf("%+v is checked as %v", e, f)
		}
	}
}
