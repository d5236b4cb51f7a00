package dispatch

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// worker is a member that takes one credit for each event that it asks for.
type worker struct {
	*fixture
	granted uint64
}

const smallWindow = 40

func newWorker(t *testing.T, p timeline.Policy) *worker {
	p.Window, p.AckDeadlineMS = smallWindow, 3_600_000
	w := &worker{fixture: newFixture(t, Options{BatchEvents: 10, SessionTimeout: time.Hour}, p)}
	w.join()
	return w
}

func (w *worker) join() {
	w.d.LongLists, w.granted = true, 0
	if w.open(1, 0, modelParts[0]); len(w.d.toOpen) > 0 {
		w.openGroup()
	}
}

func (w *worker) changeLeader() {
	w.d.EndAll(fault.NotLeaderOf(1, 2), func(Batch) {})
	w.d = New(w.d.opts)
	w.join()
}

// ask grants n more credits, lets the dispatcher catch up, and returns the deliveries.
func (w *worker) ask(n uint64) (list []wire.Delivery) {
	w.t.Helper()
	w.granted += n
	w.tell(1, SessionUpdate{Granted: w.granted})
	for more := true; more; {
		for _, b := range w.pump()[1] {
			list = append(list, b.Deliveries...)
		}
		if more = len(w.d.reports) > 0; more {
			w.expire(0)
		}
		if n := len(w.d.partitionFor(modelParts[0], 1).items); n > 2*smallWindow {
			w.t.Fatalf("the dispatcher tracks %d events", n)
		}
	}
	return list
}

// answer acks a delivery, or snoozes it if there is a delay.
func (w *worker) answer(d *wire.Delivery, delay time.Duration) {
	w.t.Helper()
	b := timeline.SettleBatch{Partition: d.Partition, Group: 1, Generation: d.Generation}
	if delay == 0 {
		b.Acks, b.Attempts = []base.Position{d.Event.Position}, []uint32{d.Attempt}
	} else {
		b.Failures = []timeline.Failure{{
			Position: d.Event.Position, Kind: timeline.FailureSnooze, Attempt: d.Attempt, DelayMS: delay.Milliseconds(),
		}}
	}
	o := w.settle(&timeline.Settle{Batches: []timeline.SettleBatch{b}})[0]
	if o != timeline.Done && o != timeline.Retrying {
		w.t.Fatalf("the answer to %v has the outcome %d", d.Event.Position, o)
	}
}

// drain acks events one at a time until none is ready, and returns them.
func (w *worker) drain() (all []wire.Delivery) {
	w.t.Helper()
	for list := w.ask(1); len(list) > 0; list = append(list[1:], w.ask(1)...) {
		all = append(all, list[0])
		w.answer(&list[0], 0)
	}
	return all
}

func keysOf(list []wire.Delivery) string {
	var b strings.Builder
	for i := range list {
		b.Write(list[i].Event.OrderingKey)
	}
	return b.String()
}

var keyedPolicies = []timeline.Policy{{KeyInFlight: 1}, {Mode: timeline.Ordered}}

func TestKeyLimitExemptsBackoffAndEventsWithoutKey(t *testing.T) {
	w := newWorker(t, timeline.Policy{KeyInFlight: 2})
	w.keyed("a", "a", "a", "a", "", "", "", "b")
	first := w.ask(100)
	if len(first) != 6 || keysOf(first) != "aab" {
		t.Fatalf("got %d events with the keys %s", len(first), keysOf(first))
	}
	w.answer(&first[0], time.Second)
	third := w.ask(0)
	if keysOf(third) != "a" {
		t.Fatalf("during the backoff, got the keys %q", keysOf(third))
	}
	w.expire(2 * time.Second)
	if late := w.ask(0); len(late) > 0 {
		t.Fatalf("the retry of %s needs no slot", keysOf(late))
	}
	w.answer(&third[0], 0)
	if retry := w.ask(0); len(retry) != 1 || retry[0].Attempt != 2 {
		t.Fatalf("the free slot went to %v", retry)
	}
}

// The backlog of a key is many times the window. It neither fills the memory nor delays other keys.
func TestKeysTakeTurns(t *testing.T) {
	for _, p := range keyedPolicies {
		for _, newLeader := range []bool{false, true} {
			w := newWorker(t, p)
			w.keyed(slices.Concat(slices.Repeat([]string{"a"}, 500), slices.Repeat([]string{"b"}, 500))...)
			w.keyed("c", "c", "c")
			// An ordered group looks for other keys only once a key has had to wait.
			newLeader = newLeader || p.Mode == timeline.Ordered
			if w.ask(0); newLeader {
				w.ask(2)
				w.changeLeader()
			}
			all := w.drain()
			keys := keysOf(all)
			if len(all) != 1003 || strings.Count(keys[:12], "c") != 3 || strings.Contains(keys[:990], "aaa") {
				t.Errorf("%v: %d events came in the order %s", p.Mode, len(all), keys)
			}
			last := map[string]base.Position{}
			for _, d := range all {
				key := string(d.Event.OrderingKey)
				if d.Event.Position.Compare(last[key]) <= 0 {
					t.Fatalf("%+v: %v of %s came after %v", p, d.Event.Position, key, last[key])
				}
				last[key] = d.Event.Position
			}
		}
	}
}

func TestSnoozedEventsWaitOnDisk(t *testing.T) {
	for _, p := range append(keyedPolicies, timeline.Policy{}) {
		w := newWorker(t, p)
		var snoozed []base.Position
		for i := range 500 {
			snoozed = append(snoozed, w.keyed(fmt.Sprint(i))...)
			w.answer(&w.ask(1)[0], time.Minute)
		}
		w.changeLeader()
		w.keyed("7", "new")
		want := map[bool]string{false: "7new", true: "new"}[p.Mode == timeline.Ordered]
		if got := keysOf(w.drain()); got != want {
			t.Fatalf("%+v: got the keys %q, want %q", p, got, want)
		}
		if next := w.d.NextReady(); next < w.nowMS+50_000 || next > w.nowMS+60_000 {
			t.Fatalf("%+v: the next retry is in %d ms", p, next-w.nowMS)
		}

		// A cancel reaches an event on disk, and frees its key.
		b := w.e.NewBatch(true)
		_, err := timeline.ApplyCancel(eventEnv(b, w.nowMS),
			&timeline.Cancel{Partition: modelParts[0], Events: []timeline.Ref{{Position: snoozed[7]}}})
		must(t, err)
		must(t, b.Commit(false))
		must(t, w.d.Cancelled(w.e, modelParts[0], snoozed[7:8]))
		if got := keysOf(w.drain()); got+want != "7new" {
			t.Fatalf("%+v: after the cancel, got the keys %q", p, got)
		}

		w.expire(time.Minute)
		if n := len(w.drain()); n != 499 {
			t.Errorf("%+v: %d events came back", p, n)
		}
		g, _, _ := timeline.ReadGroup(w.e, modelParts[0], 1)
		must(t, timeline.ScanRetriesByTime(w.e, modelParts[0], 1, timeline.RetryTurn{},
			func(timeline.RetryTurn, uint64) bool { g.Indexed = true; return false }))
		if g.Retrying > 0 || g.Indexed {
			t.Errorf("%+v: the group is left with %+v", p, g)
		}
	}
}

// An event that comes back at once does not wait for the end of the other events' backoff.
func TestEventComesBackBesideALongBackoff(t *testing.T) {
	for _, p := range append(keyedPolicies, timeline.Policy{}) {
		w := newWorker(t, p)
		for i := range 100 {
			w.keyed(fmt.Sprint(i))
			w.answer(&w.ask(1)[0], time.Hour)
		}
		w.keyed("a")
		d := w.ask(1)[0]
		w.nowMS += 1000
		w.ask(0)
		w.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{
			Partition: d.Partition, Group: 1, Generation: d.Generation,
			Failures: []timeline.Failure{{Position: d.Event.Position, Kind: timeline.FailureSnooze, Attempt: d.Attempt}},
		}}})
		if got := keysOf(w.drain()); got != "a" {
			t.Errorf("%+v: got the keys %q", p, got)
		}
	}
}

func TestRetryLimitStopsALongList(t *testing.T) {
	w := newWorker(t, timeline.Policy{RetryLimit: 100, KeyInFlight: 1})
	w.keyed(append(slices.Repeat([]string{"a"}, 200), "b")...)
	if got := keysOf(w.ask(10)); got != "a" || w.d.Pause(SessionID{1, 1}) != wire.RetryFull {
		t.Errorf("got the keys %q, and the pause %v", got, w.d.Pause(SessionID{1, 1}))
	}
}

func TestDueRetryTakesItsTurnAmongManyBusyKeys(t *testing.T) {
	for _, p := range keyedPolicies {
		w := newWorker(t, p)
		w.keyed("z")
		w.keyed(slices.Repeat(strings.Split("abcdefghijklmno", ""), 20)...)
		first := w.ask(1)
		w.answer(&first[0], time.Second)
		for range 100 {
			w.answer(&w.ask(1)[0], 0)
		}
		w.nowMS += 2000
		if at := strings.Index(keysOf(w.drain()), "z"); at < 0 || at > 30 {
			t.Errorf("%+v: the retry has the place %d", p, at)
		}
	}
}

// An event can be set aside behind its key before its guard is decided.
func TestSkippedEventLeavesTheRetryList(t *testing.T) {
	for _, p := range keyedPolicies {
		w := newWorker(t, p)
		w.keyed("a")
		guarded := publish(t, w.e, 1000, timeline.Batch{
			Partition: modelParts[0], Events: []timeline.NewEvent{{OrderingKey: []byte("a"), OnlyIf: []byte("x")}},
		})[0].Position
		w.keyed(slices.Repeat([]string{"a"}, 100)...)
		first := w.ask(2)
		if _, listed, _ := timeline.ReadRetry(w.e, modelParts[0], 1, guarded); !listed {
			t.Fatalf("%+v: the event was not set aside", p)
		}
		w.skip(guarded)
		w.answer(&first[0], 0)
		n := len(w.drain())
		if g, _, _ := timeline.ReadGroup(w.e, modelParts[0], 1); n != 100 || g.Retrying > 0 {
			t.Errorf("%+v: %d events came, and %d are left in the retry list", p, n, g.Retrying)
		}
	}
}

func TestSkippedEventsBehindABusyKeyLeaveTheWindow(t *testing.T) {
	for _, p := range keyedPolicies {
		w := newWorker(t, p)
		w.keyed("a")
		w.ask(1)
		for range 3 * smallWindow {
			guarded := publish(t, w.e, 1000, timeline.Batch{
				Partition: modelParts[0], Events: []timeline.NewEvent{{OrderingKey: []byte("a"), OnlyIf: []byte("x")}},
			})[0].Position
			w.d.Raised(modelParts[0])
			w.ask(1)
			w.skip(guarded)
		}
		w.keyed("b")
		if got := keysOf(w.ask(1)); got != "b" {
			t.Errorf("%+v: got the keys %q", p, got)
		}
	}
}

// A backlog that fits into the window must still leave memory for the node's other groups.
func TestBacklogLeavesHalfOfTheMemory(t *testing.T) {
	for _, p := range keyedPolicies {
		w := newWorker(t, p)
		memory := admission.NewPool(smallWindow * itemBytes)
		w.d.opts.Memory = memory
		w.keyed(slices.Repeat([]string{"a"}, smallWindow-5)...)
		for range smallWindow {
			w.ask(1)
		}
		if used := memory.Used(); used > memory.Limit()/2 {
			t.Errorf("%+v: the backlog takes %d of %d bytes", p, used, memory.Limit())
		}
	}
}

// A list that an earlier release has left is indexed at its next entry. The leader that has read the
// whole list into memory then forgets most of it.
func TestInheritedRetryListIsIndexedAtItsNextEntry(t *testing.T) {
	w := newWorker(t, timeline.Policy{})
	inherited := timeline.SettleBatch{Partition: modelParts[0], Group: 1}
	for _, pos := range w.due(0, 60) {
		inherited.Failures = append(inherited.Failures,
			timeline.Failure{Position: pos, Kind: timeline.FailureNack, Attempt: 1, DelayMS: 60_000})
	}
	b := w.e.NewBatch(true)
	_, err := timeline.ApplySettle(timeline.NewEnv(b, base.TimestampAt(w.nowMS), nil, timeline.FlowLevel-1, false),
		&timeline.Settle{Batches: []timeline.SettleBatch{inherited}})
	must(t, err)
	must(t, b.Commit(false))
	w.changeLeader()
	w.due(0, 1)
	next, l := w.ask(1), w.d.partitionFor(modelParts[0], 1)
	before := len(l.items)
	if w.answer(&next[0], time.Minute); before != 61 || len(l.items) > 0 {
		t.Errorf("the dispatcher tracks %d events before the next entry, and %d after it", before, len(l.items))
	}
	w.expire(time.Minute)
	if n := len(w.drain()); n != 61 {
		t.Errorf("%d events came back", n)
	}
}

// The new leader has not read up to the event when its holder snoozes it, and then leaves it on disk.
func TestResumedEventIsNotReadAgainAfterItJoinsALongRetryList(t *testing.T) {
	w := &worker{fixture: newFixture(t, Options{}, timeline.Policy{Window: smallWindow, AckDeadlineMS: 3_600_000})}
	member := wire.Member{ID: 5, Kind: timeline.PollingMember}
	w.d.LongLists = true
	w.due(0, smallWindow)
	w.openAs(1, member, 0)
	deliveries := w.ask(smallWindow)
	held := deliveries[smallWindow-2:]
	for i := range deliveries[:smallWindow-2] {
		w.answer(&deliveries[i], time.Hour)
	}
	w.d.Yield(w.now)
	w.commitAssignments(w.nowMS)

	w.d = New(w.d.opts)
	w.d.LongLists = true
	must(t, w.d.Resume(w.times(), w.e, modelParts))
	w.answer(&held[1], time.Hour)
	w.join()
	if got := w.ask(smallWindow); len(got) > 0 {
		t.Errorf("attempt %d of %v was delivered an hour early", got[0].Attempt, got[0].Event.Position)
	}
}
