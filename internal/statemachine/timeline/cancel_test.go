package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// An event that is cancelled after it was dead-lettered is not delivered by a redrive. This also
// holds if retention deletes the event, either before the cancel or between the cancel and the
// redrive. The dead letter remains until the redrive.
func TestCancelReachesDeadLetters(t *testing.T) {
	limits := base.TopicPolicy{RetentionMS: 10, DedupWindowMS: 1_000_000}
	for name, tt := range map[string]struct {
		sweptMS  int64 // when retention deletes the event; the cancel comes at 200
		moved    bool
		by       func(Published) Ref
		old      bool // the letter was written below Level
		answered ChangeResult
	}{
		"never":             {1000, false, byPosition, false, ResultDelivered},
		"after the cancel":  {300, false, byPosition, false, ResultDelivered},
		"before the cancel": {150, false, byPosition, false, ResultDelivered},
		"by id, before": {150, false, func(Published) Ref { return Ref{MessageID: "a"} }, false,
			ResultDelivered},
		"moved, before":      {150, true, byPosition, false, ResultDelivered},
		"old letter, after":  {300, false, byPosition, true, ResultDelivered},
		"old letter, before": {150, true, byPosition, true, ResultDelivered},
		"an unknown id, before": {150, false, func(Published) Ref { return Ref{MessageID: "b"} }, false,
			ResultNotFound},
		"another event, before": {150, false, func(Published) Ref { return Ref{Position: pos(100, 7)} }, false,
			ResultNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			v := newView(t)
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			sweep := func(ms int64) {
				_, err := ApplySweep(testEnv(v, at(ms), &limits), &Sweep{Partitions: []base.PartitionID{testPartition}})
				must(err)
			}
			cancel := func(ref Ref) ChangeResult {
				got, err := ApplyCancel(testEnv(v, at(200), &limits),
					&Cancel{Partition: testPartition, Events: []Ref{ref}})
				must(err)
				return got[0].Result
			}
			createGroup1(t, v, 50, StartEarliest)
			res, err := ApplyPublish(testEnv(v, at(50), &limits), at(50),
				&Publish{Batches: []Batch{{Partition: testPartition, Events: []NewEvent{{MessageID: "a", DueMS: 90}}}}})
			must(err)
			stands := res[0].Position
			if tt.moved {
				c, err := ApplyMove(testEnv(v, at(60), &limits), at(60),
					&Move{Partition: testPartition, Event: Ref{Position: stands}, DueMS: 80})
				must(err)
				stands = c.Position
			}
			dead := []Failure{{Position: stands, Kind: FailureGiveUp, Attempt: 1}}
			env := testEnv(v, at(100), nil)
			env.rules.indexDeadLetters = !tt.old
			_, err = ApplySettle(env,
				&Settle{Batches: []SettleBatch{{Partition: testPartition, Group: 1, Failures: dead}}})
			must(err)
			if tt.old {
				must(IndexDeadLetters(v, keys.PartitionSpan(testPartition.Topic, 0, 100)))
			}
			if tt.sweptMS < 200 {
				sweep(tt.sweptMS)
			}
			if got := cancel(tt.by(res[0])); got != tt.answered {
				t.Errorf("the cancel is answered %d, want %d", got, tt.answered)
			}
			if got := cancel(tt.by(res[0])); got != ResultAlreadyCancelled && got != ResultNotFound {
				t.Errorf("a second cancel is answered %d", got)
			}
			if tt.sweptMS > 200 && tt.sweptMS < 1000 {
				sweep(tt.sweptMS)
			}
			if g := group1(t, v); g.Dead != 1 {
				t.Errorf("%d dead letters are left", g.Dead)
			}
			_, retrying, err := ApplyDeadLetterOp(testEnv(v, 0, nil),
				&DeadLetterOp{Partition: testPartition, Group: 1, Numbers: []uint64{0}, Redrive: true})
			must(err)
			if comes := len(retrying) > 0; comes != (tt.answered == ResultNotFound) {
				t.Errorf("the group gets %v again", retrying)
			}
			prefix := newPartition(testPartition).prefix(keys.FamilyDead)
			if left, err := firstUnder(v, prefix); left != nil || err != nil {
				t.Errorf("%x is left of the dead letters, %v", left, err)
			}
		})
	}
}

func byPosition(p Published) Ref { return Ref{Position: p.Position} }

// Cancelled events are never acked. A new group's cursor passes them immediately, and a cursor with
// very many of them ahead passes them in the following sweeps. They do not count as lag, and
// retention may delete them.
func TestCancelledEventsDoNotBlockCursors(t *testing.T) {
	const many = maxSkipped + 5
	v, limits := newView(t), base.TopicPolicy{RetentionMS: 1000}
	c := &Cancel{Partition: testPartition}
	for _, p := range publish(t, v, 100, make([]NewEvent, many)...) {
		c.Events = append(c.Events, Ref{Position: p.Position})
	}
	if _, err := ApplyCancel(testEnv(v, at(100), &limits), c); err != nil {
		t.Fatal(err)
	}
	createGroup1(t, v, 101, StartEarliest)
	for _, want := range []uint64{5, 0} {
		if s, _, err := Status(v, testPartition, 1, 101); err != nil || s.Lag != want {
			t.Errorf("%d events wait for the group, %v; want %d", s.Lag, err, want)
		}
		next, err := NextSweep(v, testPartition, Level, &limits, 101, base.Lead{})
		if err != nil || (next == 101) != (want > 0) {
			t.Errorf("the next sweep is due at %d, %v", next, err)
		}
		if _, err := ApplySweep(testEnv(v, at(101), &limits),
			&Sweep{Partitions: []base.PartitionID{testPartition}}); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := ApplySweep(testEnv(v, at(5000), &limits),
		&Sweep{Partitions: []base.PartitionID{testPartition}}); err != nil {
		t.Fatal(err)
	}
	if s, _, err := readStats(v, testPartition); s.Gone.Events == 0 || err != nil {
		t.Errorf("retention keeps %d events, %v", s.Events, err)
	}
}

// An event that retention has deleted is not found, even by a message ID that is still taken.
func TestCancelOfDeletedEventIsNotFound(t *testing.T) {
	v, limits := newView(t), base.TopicPolicy{RetentionMS: 10, DedupWindowMS: 1_000_000}
	p := &Publish{Batches: []Batch{{Partition: testPartition, Events: []NewEvent{{MessageID: "a"}}}}}
	if _, err := ApplyPublish(testEnv(v, at(100), &limits), at(100), p); err != nil {
		t.Fatal(err)
	}
	if _, err := ApplySweep(testEnv(v, at(200), &limits),
		&Sweep{Partitions: []base.PartitionID{testPartition}}); err != nil {
		t.Fatal(err)
	}
	got, err := ApplyCancel(testEnv(v, at(201), &limits),
		&Cancel{Partition: testPartition, Events: []Ref{{MessageID: "a"}}})
	if err != nil || got[0] != (Changed{Result: ResultNotFound}) {
		t.Errorf("the cancel is answered %+v, %v", got, err)
	}
	moved, err := ApplyMove(testEnv(v, at(201), &limits), at(201),
		&Move{Partition: testPartition, Event: Ref{MessageID: "a"}, DueMS: 300})
	if err != nil || moved != (Changed{Result: ResultNotFound}) {
		t.Errorf("the move is answered %+v, %v", moved, err)
	}
}

// After retention has deleted an event, a redrive puts a copy of it into the retry list. A cancel
// removes that copy.
func TestCancelReachesCopyInRetryList(t *testing.T) {
	v := newView(t)
	createGroup1(t, v, 100, StartEarliest)
	limits := base.TopicPolicy{RetentionMS: 10}
	pos := publish(t, v, 100, NewEvent{})[0].Position
	dead := Failure{Position: pos, Kind: FailureGiveUp, Attempt: 1}
	s := &Settle{Batches: []SettleBatch{{Partition: testPartition, Group: 1, Failures: []Failure{dead}}}}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, err := ApplySettle(testEnv(v, at(100), nil), s)
	must(err)
	_, err = ApplySweep(testEnv(v, at(200), &limits), &Sweep{Partitions: []base.PartitionID{testPartition}})
	must(err)
	_, retrying, err := ApplyDeadLetterOp(testEnv(v, 0, nil),
		&DeadLetterOp{Partition: testPartition, Group: 1, Numbers: []uint64{0}, Redrive: true})
	must(err)
	if _, here, err := ReadEvent(v, testPartition, pos); here || err != nil || len(retrying) != 1 {
		t.Fatalf("the timeline has the event: %v, %v; the group gets %v again", here, err, retrying)
	}
	for _, want := range []ChangeResult{ResultDelivered, ResultNotFound} {
		got, err := ApplyCancel(testEnv(v, at(200), &limits),
			&Cancel{Partition: testPartition, Events: []Ref{{Position: pos}}})
		must(err)
		if got[0].Result != want {
			t.Errorf("answered %v, want %d", got, want)
		}
	}
	if g := group1(t, v); g.Retrying != 0 {
		t.Errorf("%d events are still to come", g.Retrying)
	}
}
