package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

func keyedJob(task, key string) NewEvent {
	return NewEvent{MessageID: "a", OrderingKey: []byte(key), Headers: jobHeaders(task, "")}
}

func (w *waitingWorld) wantOutcome(want PublishOutcome, e NewEvent) base.Position {
	w.t.Helper()
	got := w.publish(e)[0]
	if got.Outcome != want {
		w.t.Fatalf("publishing under the key %q has the result %+v, want the outcome %d", e.OrderingKey, got, want)
	}
	return got.Position
}

func (w *waitingWorld) wantJob(key string, want base.Position) {
	w.t.Helper()
	if got := w.job(refOf(key)); got.Position != want {
		w.t.Fatalf("the key %q leads to %+v instead of %v", key, got, want)
	}
}

// earlierJob publishes a job with the key "ann" before the upgrade.
func earlierJob(t *testing.T, delayMS int64) (*waitingWorld, base.Position) {
	w := newKeyedWorld(t, t)
	w.level = KeyedIDLevel - 1
	e := keyedJob("invoice", "ann")
	e.Headers = jobHeaders("invoice", "step")
	e.DelayMS = delayMS
	pos := w.wantOutcome(OutcomePublished, e)
	w.wantOutcome(OutcomeDuplicate, keyedJob("receipt", "bob"))
	return w, pos
}

func TestEarlierIDProtectsOnlyItsOwnJob(t *testing.T) {
	w, ann := earlierJob(t, 0)
	w.level = KeyedIDLevel
	w.wantJob("bob", base.Position{})
	w.wantOutcome(OutcomeDuplicate, keyedJob("invoice", "ann"))
	w.wantOutcome(OutcomeRejected, keyedJob("receipt", "ann"))
	bob := w.wantOutcome(OutcomePublished, keyedJob("receipt", "bob"))
	w.answer(ann, 0)
	w.answer(bob, 0)

	w.pass(2 * oneDayMS)
	w.wantOutcome(OutcomeDuplicate, keyedJob("invoice", "ann"))
	w.wantJob("ann", ann)
	w.wantJob("bob", bob)

	w.pass(15 * oneDayMS)
	w.publish(NewEvent{})
	meta, _, err := readStats(w.v, testPartition)
	if n := w.records(keys.FamilyMessageID); n > 0 || meta.Buckets != (buckets{}) || err != nil {
		t.Errorf("%d IDs and the buckets %x remain: %v", n, meta.Buckets, err)
	}
}

func TestEarlierIDFollowsAMoveAndACancel(t *testing.T) {
	for _, moves := range []bool{false, true} {
		w, _ := earlierJob(t, oneDayMS)
		w.level = KeyedIDLevel
		if moves {
			moved, err := ApplyMove(w.env(), at(w.nowMS), &Move{Partition: testPartition, Event: refOf("ann"), DelayMS: 5})
			w.check(err)
			w.wantJob("ann", moved.Position)
		}
		if other, own := w.cancel(refOf("bob"), false), w.cancel(refOf("ann"), false); other != ResultNotFound ||
			own != ResultCancelled {
			t.Fatalf("the cancels have the results %d and %d", other, own)
		}
		retry := keyedJob("invoice", "ann")
		retry.Headers = jobHeaders("invoice", "step")
		w.wantOutcome(OutcomeDuplicate, retry)
		w.wantJob("ann", w.wantOutcome(OutcomePublished, keyedJob("invoice", "ann")))
	}
}

func TestEarlierJobKeepsItsKeyInEveryIndex(t *testing.T) {
	for name, leave := range map[string]func(*waitingWorld, base.Position){
		"snoozed": func(w *waitingWorld, pos base.Position) { w.answer(pos, FailureSnooze) },
		"dead":    func(w *waitingWorld, pos base.Position) { w.answer(pos, FailureGiveUp) },
		"succeeded": func(w *waitingWorld, pos base.Position) {
			w.policy.RetentionMS = 100 * oneDayMS
			w.want(Done, pos, RecordWrite{Action: ActionFinish, HasValue: true})
		},
	} {
		t.Run(name, func(t *testing.T) {
			w, ann := earlierJob(t, 0)
			leave(w, ann)
			w.pass(20 * oneDayMS)
			w.level = KeyedIDLevel
			w.wantJob("ann", ann)
			w.wantJob("bob", base.Position{})
			w.wantJob("", base.Position{})
			matches, err := FindByID(w.v, testPartition, w.nowMS, "a", 2)
			if err != nil || len(matches) != 1 || matches[0].Ref != refOf("ann") || string(matches[0].OrderingKey) != "ann" {
				t.Errorf("the search finds %+v, %v", matches, err)
			}
		})
	}
}

func TestFindByIDStopsAtItsLimit(t *testing.T) {
	w := newKeyedWorld(t, t)
	w.publish(keyedJob("t", "ann"), keyedJob("t", "bob"), keyedJob("t", "cy"), NewEvent{MessageID: "ab"})
	for limit, want := range map[int]int{2: 2, 9: 3} {
		matches, err := FindByID(w.v, testPartition, w.nowMS, "a", limit)
		if err != nil || len(matches) != want {
			t.Errorf("with the limit %d, the search finds %+v, %v", limit, matches, err)
		}
	}
}

func TestAtomicPublishOfTwoTasksWithOneNameIsRefused(t *testing.T) {
	w := newKeyedWorld(t, t)
	events := []NewEvent{keyedJob("invoice", "ann"), keyedJob("receipt", "bob"), keyedJob("receipt", "ann")}
	batch := Batch{Partition: testPartition, Events: events, Parts: []Part{{Events: 3, Atomic: true}}}
	results, err := ApplyPublish(w.env(), at(w.nowMS), &Publish{Batches: []Batch{batch}})
	w.check(err)
	for _, got := range results {
		if fault.KindOf(got.reason()) != fault.Invalid {
			t.Errorf("an event has the result %+v", got)
		}
	}
}

func TestTransactionPublishesOneIDUnderSeveralKeys(t *testing.T) {
	w := newKeyedWorld(t, t)
	items := []Item{{Publish: new(keyedJob("t", "ann"))}, {Publish: new(keyedJob("t", "bob"))}}
	w.wantJob("bob", w.commitItems(items...).Position)
	w.wantOutcome(OutcomeDuplicate, keyedJob("t", "ann"))

	// A leader may learn of the finalization after the gateway.
	w.level = KeyedIDLevel - 1
	txn, err := Prepare(w.env(), items)
	w.check(err)
	if err := txn.Rejected(base.RequestID{}); fault.KindOf(err) != fault.Invalid {
		t.Errorf("below the level, the transaction is validated as %v", err)
	}
}

func TestCancelThatDoesNothingFreesNoID(t *testing.T) {
	w := newKeyedWorld(t, t)
	due := w.wantOutcome(OutcomePublished, keyedJob("t", "ann"))
	got := w.commitItems(Item{Cancel: new(refOf("ann")), IfPending: true}, Item{Publish: new(keyedJob("t", "ann"))})
	if got.Outcome != OutcomeDuplicate {
		t.Errorf("the result is %+v", got)
	}
	w.wantJob("ann", due)
}

func TestFinishedJobKeepsItsIDAgainstCancelsAndOtherTasks(t *testing.T) {
	w := newKeyedWorld(t, t)
	w.answer(w.wantOutcome(OutcomePublished, keyedJob("invoice", "ann")), 0)
	receipt := keyedJob("receipt", "ann")
	receipt.UniqueWhileUnfinished = true
	w.wantOutcome(OutcomeRejected, receipt)
	for range 2 {
		w.cancel(refOf("ann"), false)
		w.wantOutcome(OutcomeDuplicate, keyedJob("invoice", "ann"))
	}
}

func TestOnlyWorkersHoldIDs(t *testing.T) {
	w := newKeyedWorld(t, t)
	putGroup := func(id base.GroupID, policy Policy) {
		w.check(ApplyCreateGroup(w.env(), &CreateGroup{
			Group: id, Start: Start{Rule: StartEarliest}, Policy: policy, Partitions: []base.PartitionID{testPartition},
		}))
	}
	putGroup(2, Policy{})
	e := keyedJob("t", "ann")
	e.UniqueWhileUnfinished = true
	w.answer(w.wantOutcome(OutcomePublished, e), 0)
	w.wantOutcome(OutcomeDuplicate, e)

	putGroup(1, Policy{HoldsIDs: true})
	for _, waitMS := range []int64{1, 20 * oneDayMS} {
		pos := w.wantOutcome(OutcomePublished, e)
		w.pass(waitMS)
		w.wantOutcome(OutcomeDuplicate, e)
		w.answer(pos, 0)
	}
	w.answer(w.wantOutcome(OutcomePublished, e), FailureGiveUp)
	w.wantOutcome(OutcomePublished, e)
}

// idReads counts the reads of deduplication entries.
type idReads struct {
	storage.View
	n int
}

func (v *idReads) Get(key []byte) ([]byte, bool, error) {
	if keys.Family(key[0]) == keys.FamilyMessageID {
		v.n++
	}
	return v.View.Get(key)
}

func TestNewIDCostsOneLookupOnceEarlierIDsHaveExpired(t *testing.T) {
	w, _ := earlierJob(t, 0)
	w.level = KeyedIDLevel
	w.pass(15 * oneDayMS)
	w.publish(keyedJob("t", "bob"))
	reads := &idReads{View: w.v}
	w.v = reads
	w.wantOutcome(OutcomePublished, keyedJob("t", "cy"))
	if reads.n != 1 {
		t.Errorf("the publish has read %d entries", reads.n)
	}
}

func TestPassedNameNeverFindsTheEarlierResult(t *testing.T) {
	w := newKeyedWorld(t, t)
	w.policy.RetentionMS = 100 * oneDayMS
	first := w.wantOutcome(OutcomePublished, keyedJob("t", "ann"))
	w.want(Done, first, RecordWrite{Action: ActionFinish, HasValue: true, Value: []byte("old")})
	next := keyedJob("t", "ann")
	next.UniqueWhileUnfinished = true
	w.answer(w.wantOutcome(OutcomePublished, next), 0)
	w.pass(20 * oneDayMS)
	w.wantJob("ann", base.Position{})
	if got := w.job(Ref{Position: first}); string(got.Result) != "old" {
		t.Errorf("the position of the first job leads to %+v", got)
	}
}
