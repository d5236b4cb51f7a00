package dispatch

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (f *fixture) handOut(p int) wire.DeliveryStatus { return f.d.DeliveryStatus(modelParts[p], 1) }

// When the memory budget is used up, partitions deliver one event at a time and report the reason.
// A partition without members then releases its memory.
func TestLowMemoryDeliversOneEventAtATime(t *testing.T) {
	memory := admission.NewPool(3 * itemBytes)
	f := newFixture(t, Options{Memory: memory, BatchEvents: 1}, timeline.Policy{})
	if h := f.handOut(0); h != (wire.DeliveryStatus{}) {
		t.Fatalf("nobody subscribes: %+v", h)
	}
	first, second := f.due(0, 10), f.due(1, 10)
	f.open(1, 100, modelParts[0])
	if f.pump(); f.handOut(0) != (wire.DeliveryStatus{Members: 1, InFlight: 3, Pause: wire.MemoryFull}) {
		t.Fatalf("with room for 3 events: %+v", f.handOut(0))
	}
	f.expire(0)
	if got, want := f.d.Load(), (Load{InFlight: 3, Paused: [wire.Pauses]int{wire.MemoryFull: 1}}); got != want {
		t.Fatalf("%+v, want %+v", got, want)
	}
	f.open(2, 100, modelParts[1])
	for i := range 3 {
		if f.pump(); f.handOut(1) != (wire.DeliveryStatus{
			Partition: 1, Members: 1, InFlight: 1, Pause: wire.MemoryFull,
		}) {
			t.Fatalf("after %d events: %+v", i, f.handOut(1))
		}
		f.ack(1, second[i])
	}
	f.close(1)
	f.expire(0)
	if f.pump(); memory.Used() != int64(3*itemBytes) || f.handOut(1).InFlight != 3 {
		t.Fatalf("%d bytes are taken, %+v", memory.Used(), f.handOut(1))
	}
	f.open(3, 100, modelParts[0])
	if got := f.pump()[3]; len(got) != 1 || got[0].Deliveries[0].Event.Position != first[0] {
		t.Fatalf("the next member gets %+v", got)
	}
}

// newFixtureWithUnreadRetries opens an ordered group with two retries, while others hold the memory
// of two items.
func newFixtureWithUnreadRetries(t *testing.T, memory *admission.Pool) (*fixture, []base.Position) {
	f := newFixture(t, Options{Memory: memory}, timeline.Policy{Mode: timeline.Ordered})
	events := f.due(0, 2)
	f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{Partition: modelParts[0], Group: 1,
		Failures: []timeline.Failure{
			{Position: events[0], Kind: timeline.FailureLost, Attempt: 1},
			{Position: events[1], Kind: timeline.FailureLost, Attempt: 1},
		}}}})
	memory.Hold(2 * itemBytes)
	f.open(1, 100, modelParts[0])
	f.openGroup()
	return f, events
}

// While memory is low, an ordered group waits until its whole retry list has been read, because any
// event in that list may have to be delivered first.
func TestOrderedGroupWaitsUntilRetryListIsRead(t *testing.T) {
	memory := admission.NewPool(2 * itemBytes)
	f, events := newFixtureWithUnreadRetries(t, memory)
	if got := f.pump(); len(got) > 0 {
		t.Fatalf("without the retry list came %+v", got)
	}
	memory.Put(2 * itemBytes)
	if got := positions(f.pump()[1]); !slices.Equal(got, events) {
		t.Fatalf("the member has received %v, want %v", got, events)
	}
}

func TestOrderedGroupDoesNotWaitForMemoryThatItHolds(t *testing.T) {
	memory := admission.NewPool(itemBytes)
	f, events := newFixtureWithUnreadRetries(t, memory)
	must(t, f.d.Changed(f.e, &command.GroupChange{Partition: modelParts[0], Group: 1, Retrying: events[1:]}))
	memory.Put(2 * itemBytes) // Only the item of that retry fills the pool now.
	if got := positions(f.pump()[1]); !slices.Equal(got, events) {
		t.Fatalf("the member has received %v, want %v", got, events)
	}
}
