package dispatch

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// keyed publishes due events to partition 0, with these ordering keys.
func (f *fixture) keyed(keys ...string) (ps []base.Position) {
	f.t.Helper()
	b := timeline.Batch{Partition: modelParts[0]}
	for _, k := range keys {
		b.Events = append(b.Events, timeline.NewEvent{OrderingKey: []byte(k)})
	}
	for _, p := range publish(f.t, f.e, 1000, b) {
		ps = append(ps, p.Position)
	}
	f.d.Raised(modelParts[0])
	return ps
}

// newOrderedFixture returns a fixture whose group is in ordered mode, with a member in partition 0.
func newOrderedFixture(t *testing.T, p timeline.Policy) *fixture {
	p.Mode = timeline.Ordered
	f := newFixture(t, Options{}, p)
	f.open(1, 1000, modelParts[0])
	f.openGroup()
	return f
}

// openGroup applies the command by which the orderer of an ordered group begins.
func (f *fixture) openGroup() {
	f.t.Helper()
	o := f.d.Opening()
	b := f.e.NewBatch(true)
	must(f.t, timeline.ApplyOpenGroup(b, o))
	must(f.t, b.Commit(false))
	f.d.Opened(o, true)
	must(f.t, f.d.Changed(f.e, &command.GroupChange{Partition: modelParts[0], Group: 1}))
}

// done acks the first delivery of events.
func (f *fixture) done(ps ...base.Position) {
	f.t.Helper()
	b := timeline.SettleBatch{Partition: modelParts[0], Group: 1, Generation: 1, Acks: ps, Attempts: []uint32{1}}
	for i, o := range f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{b}}) {
		if o != timeline.Done {
			f.t.Fatalf("the ack of %v is answered %d", ps[i], o)
		}
	}
}

// An event that is queued behind an earlier one with the same key does not count as delivered, even
// if a later event with another key has been delivered.
func TestHandedOutIsFalseForEventQueuedBehindItsKey(t *testing.T) {
	f := newOrderedFixture(t, timeline.Policy{})
	ps := f.keyed("a", "a", "b")
	f.pump()
	knows := func(want ...bool) {
		t.Helper()
		for i, pos := range ps {
			if got := f.d.MayHaveDelivered(modelParts[0], pos); got != want[i] {
				t.Errorf("event %d was handed out: %v", i, got)
			}
		}
	}
	knows(true, false, true)
	f.done(ps[0])
	f.pump()
	knows(true, true, true)
	f.done(ps[1])
	ps = append(ps, f.keyed("b")...)
	knows(true, true, true, false)
	f.close(1)
	knows(true, true, true, false)
}

// A key with many events uses up the capacity that the other keys of its partition need. The
// group's status reports this, and a larger window and retry list unblock the other keys.
func TestHotKeyBlocksOtherKeys(t *testing.T) {
	f := newOrderedFixture(t, timeline.Policy{Window: 4, RetryLimit: 4})
	ps := f.keyed("a", "a", "a", "a", "a", "b")
	sent := func(want ...base.Position) {
		t.Helper()
		if got := positions(f.pump()[1]); len(got) != len(want) || len(got) > 0 && got[0] != want[0] {
			t.Fatalf("handed out %v, not %v", got, want)
		}
	}
	sent(ps[0])
	if h := f.d.DeliveryStatus(modelParts[0], 1); h.Pause != wire.RetryFull {
		t.Fatalf("%+v", h)
	}
	f.done(ps[0])
	sent(ps[1])
	b := f.e.NewBatch(true)
	larger := timeline.Policy{Version: 1, Mode: timeline.Ordered, Window: 5, RetryLimit: 5}
	must(t, timeline.ApplyCreateGroup(eventEnv(b, 0), &timeline.CreateGroup{
		Group: 1, Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: larger, Partitions: modelParts[:1],
	}))
	must(t, b.Commit(false))
	must(t, f.d.Changed(f.e, &command.GroupChange{Partition: modelParts[0], Group: 1}))
	sent(ps[5])
}

func TestEventWaitsForTheRetryOfItsKey(t *testing.T) {
	f := newOrderedFixture(t, timeline.Policy{BackoffMS: 60_000, BackoffMaxMS: 60_000})
	first := f.keyed("a")[0]
	f.pump()
	f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: modelParts[0], Group: 1, Generation: 1,
		Failures: []timeline.Failure{{Position: first, Kind: timeline.FailureNack, Attempt: 1}},
	}}})
	later := f.keyed("a", "b")
	if got := positions(f.pump()[1]); len(got) != 1 || got[0] != later[1] {
		t.Errorf("the member has received %v, instead of only %v", got, later[1])
	}
}

// Retention sets aside the events that wait for their keys, so the cursor can pass a retry before a
// new leader has read up to it.
func TestRetryKeepsItsTurnWhenCursorPassesUnreadEvents(t *testing.T) {
	f := newOrderedFixture(t, timeline.Policy{BackoffMS: 1, BackoffMaxMS: 1})
	ps := f.keyed("b", "a", "a")
	f.pump()
	fail := func(generation uint64, failures ...timeline.Failure) {
		f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{
			Partition: modelParts[0], Group: 1, Generation: generation, Failures: failures,
		}}})
	}
	fail(1, timeline.Failure{Position: ps[1], Kind: timeline.FailureNack, Attempt: 1})

	f.d = New(Options{})
	f.open(2, 1000, modelParts[0])
	f.openGroup()
	fail(2,
		timeline.Failure{Position: ps[0], Kind: timeline.FailureAside},
		timeline.Failure{Position: ps[2], Kind: timeline.FailureAside})
	f.nowMS += 10
	got := positions(f.pump()[2])
	slices.SortFunc(got, base.Position.Compare)
	if !slices.Equal(got, ps[:2]) {
		t.Errorf("the member has received %v, want %v", got, ps[:2])
	}
}
