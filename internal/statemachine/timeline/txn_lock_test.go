package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// keyIndexed is the policy of a topic that finds the events of each ordering key.
var keyIndexed = base.TopicPolicy{DedupWindowMS: base.WhilePending, KeyIndex: true}

// An attempt is prepared and ended as a range does it. Its request has a number, and so does it.

func prepare(t *testing.T, v storage.View, request, attempt uint64, it Item) error {
	t.Helper()
	it.Partition = testPartition
	id := base.RequestID{Client: request, Number: base.RequestNumberAt(1000)}
	p, err := Prepare(NewEnv(v, at(1000), &keyIndexed, WaitingLevel, true), []Item{it})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := p.AlreadyApplied(id); err != nil {
		return err
	}
	if err := p.Locked(id); err != nil {
		return err
	}
	if err := p.Rejected(id); err != nil {
		return err
	}
	if _, err := p.Mark(base.Holder{Attempt: base.Attempt{Random: attempt}, Request: id, At: at(1000)}); err != nil {
		t.Fatal(err)
	}
	return nil
}

func commit(t *testing.T, v storage.View, attempt uint64) {
	t.Helper()
	end(t, v, attempt, at(1000+int64(attempt)))
}

// end ends an attempt. Without a time it was aborted.
func end(t *testing.T, v storage.View, attempt uint64, committed base.Timestamp) {
	t.Helper()
	e := Ending{
		Env: testEnv(v, at(2000), &keyIndexed), Attempt: base.Attempt{Random: attempt}, Committed: committed,
	}
	if _, _, err := e.In(base.PointSpan(keys.Partition(testPartition))); err != nil {
		t.Fatal(err)
	}
}

func want(t *testing.T, err error, kind fault.Kind) {
	t.Helper()
	if fault.KindOf(err) != kind {
		t.Errorf("got %v, want a fault of kind %v", err, kind)
	}
}

// A client whose transaction has committed a publish can cancel the event by its message ID, even
// if the intent is not resolved yet.
func TestPrepareLocksMessageIDs(t *testing.T) {
	v := newView(t)
	cancel := Item{Cancel: &Ref{MessageID: "r-17"}}
	want(t, prepare(t, v, 1, 1, Item{Publish: &NewEvent{MessageID: "r-17", DueMS: 9000}}), 0)
	want(t, prepare(t, v, 2, 2, cancel), fault.Locked)
	commit(t, v, 1)
	want(t, prepare(t, v, 2, 3, cancel), 0)
}

// If two transactions try to publish the next event of an ordering key, only one succeeds.
func TestPrepareLocksOrderingKeys(t *testing.T) {
	v := newView(t)
	next := Item{Publish: &NewEvent{OrderingKey: []byte("order 1"), DueMS: 9000, Expects: true, LastSeq: -1}}
	want(t, prepare(t, v, 1, 1, next), 0)
	want(t, prepare(t, v, 2, 2, next), fault.Locked)
	commit(t, v, 1)
	want(t, prepare(t, v, 2, 3, next), fault.ItemRefused)
}

// Two attempts of a request do not publish its event twice.
func TestPrepareLocksRequestIDs(t *testing.T) {
	v := newView(t)
	event := Item{Publish: &NewEvent{DueMS: 9000}}
	want(t, prepare(t, v, 1, 1, event), 0)
	want(t, prepare(t, v, 1, 2, event), fault.Locked)
	want(t, prepare(t, v, 2, 3, event), 0)
}

// A cancel was rejected because its event did not exist. A later attempt of the same request must
// not cancel an event that was published in between.
func TestItemRejectionAppliesToRetries(t *testing.T) {
	v := newView(t)
	cancel := Item{Cancel: &Ref{MessageID: "r-17"}}
	want(t, prepare(t, v, 1, 1, cancel), fault.ItemRefused)
	publish(t, v, 1000, NewEvent{MessageID: "r-17", DueMS: 9000})
	want(t, prepare(t, v, 1, 2, cancel), fault.ItemRefused)
	want(t, prepare(t, v, 2, 3, cancel), 0)
}

// resetGroup1 has the group begin anew with the first event.
func resetGroup1(t *testing.T, v storage.View) {
	t.Helper()
	reset := &ChangeGroup{Group: 1, To: Start{Rule: StartEarliest}, Partitions: []base.PartitionID{testPartition}}
	if err := ApplyChangeGroup(testEnv(v, at(1500), nil), reset); err != nil {
		t.Fatal(err)
	}
}

// A group that is reset receives its events again, including one whose ack an uncommitted
// transaction has prepared.
func TestResetVoidsPreparedAcks(t *testing.T) {
	v := newView(t)
	createGroup1(t, v, 0, StartEarliest)
	p := publish(t, v, 900, NewEvent{DueMS: 900})[0].Position
	want(t, prepare(t, v, 1, 1, Item{Ack: &Ack{Group: 1, Position: p}}), 0)
	resetGroup1(t, v)
	commit(t, v, 1)
	again := acks(p)
	again.Batches[0].Generation = group1(t, v).Generation
	if got, err := ApplySettle(testEnv(v, at(2000), nil), again); err != nil || got[0] != Done {
		t.Errorf("after the reset, an ack of the event is answered %v, %v", got, err)
	}
}

// After a reset, a transaction may ack an event while a transaction from before the reset still has
// an ack of it prepared. The outcome of the older transaction does not affect the newer one.
func TestVoidedAckDoesNotAffectLaterAck(t *testing.T) {
	for name, committed := range map[string]base.Timestamp{"committed": at(1001), "aborted": 0} {
		t.Run(name, func(t *testing.T) {
			v := newView(t)
			createGroup1(t, v, 0, StartEarliest)
			p := publish(t, v, 900, NewEvent{DueMS: 900})[0].Position
			want(t, prepare(t, v, 1, 1, Item{Ack: &Ack{Group: 1, Position: p}}), 0)
			resetGroup1(t, v)
			want(t, prepare(t, v, 2, 2, Item{Ack: &Ack{Group: 1, Generation: group1(t, v).Generation, Position: p}}), 0)
			end(t, v, 1, committed)
			wantCursor(t, v, base.Position{}, 0)
			if held, err := Held(v, testPartition, 1, p); !held || err != nil {
				t.Errorf("the event is held: %v, %v", held, err)
			}
			commit(t, v, 2)
			wantCursor(t, v, p, 0)
		})
	}
}

// An attempt ends in every span that contains its partition, and other attempts stay open.
func TestEndingFindsOnlyItsOwnIntentsInTheSpan(t *testing.T) {
	topic, own := testPartition.Topic, testPartition.Partition
	previous := keys.Partition(base.PartitionID{Topic: topic, Partition: own - 1})
	for name, tc := range map[string]struct {
		span base.Span
		want int
	}{
		"the partition's key":    {base.PointSpan(keys.Partition(testPartition)), 1},
		"the partition":          {keys.PartitionSpan(topic, own, own+1), 1},
		"several partitions":     {keys.PartitionSpan(topic, own-1, own+1), 1},
		"no upper bound":         {base.Span{Start: previous}, 1},
		"the previous partition": {keys.PartitionSpan(topic, own-1, own), 0},
		"an empty span":          {keys.PartitionSpan(topic, own, own), 0},
	} {
		v := newView(t)
		for attempt := range uint64(3) {
			want(t, prepare(t, v, attempt+1, attempt+1, Item{Publish: &NewEvent{DueMS: 9000}}), 0)
		}
		e := Ending{Env: testEnv(v, at(2000), &keyIndexed), Attempt: base.Attempt{Random: 2}, Committed: at(1001)}
		if ended, _, err := e.In(tc.span); err != nil || len(ended) != tc.want {
			t.Errorf("%s: %d intents ended, want %d: %v", name, len(ended), tc.want, err)
		}
	}
}

// The client is told that the event is a duplicate, so it must not appear, even if the message ID
// has expired by the time of the commit.
func TestFixOutcomesKeepsDuplicateAfterItsIDExpires(t *testing.T) {
	v := newView(t)
	want(t, prepare(t, v, 1, 1, Item{Publish: &NewEvent{MessageID: "a", DueMS: 1500}}), 0)
	e := Ending{Env: testEnv(v, at(1000), &keyIndexed), Attempt: base.Attempt{Random: 1}, Committed: at(1000)}
	span := base.PointSpan(keys.Partition(testPartition))
	_, _, err := e.In(span)
	want(t, err, 0)

	p, err := Prepare(NewEnv(v, at(1000), &keyIndexed, WaitingLevel, true),
		[]Item{{Partition: testPartition, Publish: &NewEvent{MessageID: "a"}}})
	want(t, err, 0)
	want(t, p.Rejected(base.RequestID{}), 0)
	if got := p.FixOutcomes(); got[0] != OutcomeDuplicate {
		t.Fatalf("the outcome is %v", got)
	}
	e.clockMS, e.Attempt.Random, e.Committed = 2000, 2, at(1001)
	_, err = p.Mark(base.Holder{Attempt: e.Attempt, At: at(1000)})
	want(t, err, 0)
	if ended, _, err := e.In(span); err != nil || ended[0].New != 0 {
		t.Errorf("the commit had the effects %+v, %v", ended, err)
	}
}
