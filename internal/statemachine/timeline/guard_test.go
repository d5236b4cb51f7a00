package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// decide has one transaction decide about events, at a time.
func decide(t *testing.T, v storage.View, atMS int64, list ...Decision) error {
	t.Helper()
	items := make([]Item, len(list))
	for i := range list {
		items[i] = Item{Index: uint32(i), Partition: testPartition, Decide: &list[i]}
	}
	p, err := Prepare(NewEnv(v, at(atMS), &untilDue, WaitingLevel, true), items)
	if err == nil {
		err = p.Rejected(base.RequestID{})
	}
	if err != nil {
		return err
	}
	id := base.Attempt{Random: 7}
	if _, err := p.Mark(base.Holder{Attempt: id, At: at(atMS)}); err != nil {
		t.Fatal(err)
	}
	e := Ending{Env: testEnv(v, at(atMS), &untilDue), Attempt: id, Committed: at(atMS)}
	if _, _, err := e.In(base.PointSpan(keys.Partition(testPartition))); err != nil {
		t.Fatal(err)
	}
	return nil
}

func open(t *testing.T, v storage.View, atMS int64) (list []base.Position) {
	t.Helper()
	if err := UndecidedEvents(v, testPartition, atMS, func(e *Event) bool {
		list = append(list, e.Position)
		return true
	}); err != nil {
		t.Fatal(err)
	}
	return list
}

// No cursor passes an event whose guard is undecided. After the decision, cursors pass a skipped
// event, and any other event is acked as usual.
func TestCursorsWaitForGuards(t *testing.T) {
	v := newView(t)
	createGroup1(t, v, 100, StartEarliest)
	ps := positionsOf(publish(t, v, 100, NewEvent{}, NewEvent{OnlyIf: []byte("x")}, NewEvent{OnlyIf: []byte("y")},
		NewEvent{}, NewEvent{DueMS: 500, OnlyIf: []byte("z")}))
	ack(t, v, 100, ps[0], ps[3])
	wantCursor(t, v, ps[0], 1)
	if got := open(t, v, 100); len(got) != 2 || got[0] != ps[1] || got[1] != ps[2] {
		t.Fatalf("open are %v of %v", got, ps)
	}
	if due, ok, err := NextGuard(v, testPartition, 100); due != 500 || !ok || err != nil {
		t.Errorf("the next guard is due at %d, %v, %v", due, ok, err)
	}
	if err := decide(t, v, 200, Decision{ps[1], true}, Decision{ps[2], false}); err != nil {
		t.Fatal(err)
	}
	wantCursor(t, v, ps[1], 1)
	ack(t, v, 200, ps[2])
	wantCursor(t, v, ps[3], 0)
	if got := open(t, v, 200); got != nil {
		t.Errorf("still open are %v", got)
	}
	for i, want := range map[int]Flags{1: FlagGuarded | FlagSkipped, 2: FlagGuarded} {
		if e, _, err := ReadEvent(v, testPartition, ps[i]); err != nil || e.Flags != want ||
			e.Decided != at(200) || e.Revision != at(100) {
			t.Errorf("event %d is %+v, %v", i, e, err)
		}
	}
}

// A guard is decided once, and not before the event is due.
func TestGuardsAreDecidedOnce(t *testing.T) {
	v := newView(t)
	ps := positionsOf(publish(t, v, 100, NewEvent{OnlyIf: []byte("x")}, NewEvent{},
		NewEvent{DueMS: 300, OnlyIf: []byte("x")}))
	if err := decide(t, v, 200, Decision{ps[0], false}); err != nil {
		t.Fatal(err)
	}
	for _, at := range []base.Position{ps[0], ps[1], ps[2], pos(7, 7)} {
		if err := decide(t, v, 201, Decision{at, true}); fault.KindOf(err) != fault.ItemRefused {
			t.Errorf("a decision about %v: %v", at, err)
		}
	}
	if e, _, _ := ReadEvent(v, testPartition, ps[0]); e.Flags.Withdrawn() || e.Decided != at(200) {
		t.Errorf("the event is %+v", e)
	}
}

// Until its guard is decided, an event can be cancelled, moved and replaced as if it were pending,
// and groups continue without it. The partition's totals stay exact.
func TestUndecidedEventsCanBeChanged(t *testing.T) {
	id := Ref{MessageID: "r"}
	for name, change := range map[string]func(storage.View) (ChangeResult, error){
		"cancel": func(v storage.View) (ChangeResult, error) {
			got, err := ApplyCancel(testEnv(v, at(150), &untilDue),
				&Cancel{Partition: testPartition, Events: []Ref{{Position: pos(110, 0)}}})
			return got[0].Result, err
		},
		"move": func(v storage.View) (ChangeResult, error) {
			got, err := ApplyMove(testEnv(v, at(150), &untilDue), at(150),
				&Move{Partition: testPartition, Event: Ref{Position: pos(110, 0)}, DueMS: 400})
			return got.Result, err
		},
		"replace": func(v storage.View) (ChangeResult, error) {
			got := publish(t, v, 150, NewEvent{MessageID: id.MessageID, Replace: true, DueMS: 400, OnlyIf: []byte("x")})
			if got[0].Outcome != OutcomeReplaced {
				t.Errorf("replaced: %+v", got)
			}
			return ResultMoved, nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			v := newView(t)
			createGroup1(t, v, 100, StartEarliest)
			long := base.TopicPolicy{}
			p := &Publish{
				Batches: []Batch{
					{Partition: testPartition, Events: []NewEvent{
						{MessageID: id.MessageID, DueMS: 110, OnlyIf: []byte("x")}, {DueMS: 110},
					}},
				},
			}
			if _, err := ApplyPublish(testEnv(v, at(100), &long), at(100), p); err != nil {
				t.Fatal(err)
			}
			ack(t, v, 120, pos(110, 1))
			wantCursor(t, v, pos(0, 0), 1)
			want := ResultMoved
			if name == "cancel" {
				want = ResultCancelled
			}
			if got, err := change(v); got != want || err != nil {
				t.Fatalf("answered %v, %v", got, err)
			}
			wantCursor(t, v, pos(110, 1), 0)
			due, ok, err := NextGuard(v, testPartition, 0)
			if moved := want == ResultMoved; ok != moved || moved && due != 400 || err != nil {
				t.Errorf("a guard is due at %d, %v, %v", due, ok, err)
			}
			s, _, err := newPartition(testPartition).readMeta(v)
			found := Sum{}
			w, _ := newPartition(testPartition).events(v, base.Position{}, endOf(MaxDueMS))
			for ; w.ok; w.next() {
				value, _ := w.value()
				found.add(Sum{Events: 1, Bytes: uint64(len(value))})
			}
			if err != nil || s.Events != found.Events || s.Bytes != found.Bytes || w.Close() != nil {
				t.Errorf("the partition counts %+v, and has %+v, %v", s.Sum, found, err)
			}
		})
	}
}

// Count checkpoints and retention stop before an undecided event, because it may still be removed.
func TestRetentionWaitsForGuards(t *testing.T) {
	v := newView(t)
	limits := base.TopicPolicy{RetentionMS: 10, RetentionHard: true}
	ps := positionsOf(publish(t, v, 100, NewEvent{}, NewEvent{OnlyIf: []byte("x")}, NewEvent{}))
	sweep := func(want uint64) {
		t.Helper()
		swept, err := ApplySweep(testEnv(v, at(1000), &limits), &Sweep{Partitions: []base.PartitionID{testPartition}})
		if err != nil || swept[0].Freed.Events != want {
			t.Errorf("retention deleted %+v, %v, want %d", swept, err, want)
		}
	}
	sweep(1)
	if err := decide(t, v, 1000, Decision{ps[1], false}); err != nil {
		t.Fatal(err)
	}
	sweep(2)
}
