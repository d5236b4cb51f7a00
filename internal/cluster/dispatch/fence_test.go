package dispatch

import (
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestLateFailureDoesNotEndTheNextMembersDelivery(t *testing.T) {
	for _, successorFirst := range []bool{true, false} {
		f := newFixture(t, Options{}, timeline.Policy{})
		f.due(0, 1)
		f.openAs(1, roaming, 1)
		d := f.pump()[1][0].Deliveries[0]
		f.d = New(f.d.opts) // The leader has crashed before it recorded the delivery.
		must(t, f.d.Resume(f.times(), f.e, modelParts))
		f.openAs(2, wire.Member{ID: 6}, 1)
		want := timeline.Retrying
		if successorFirst {
			f.send()
			want = timeline.Expired
		}

		late := f.fencedRelease(d)
		if sent := f.pump(); len(sent) > 0 {
			t.Errorf("while the failure commits, the leader has sent %v", sent)
		}
		got := f.settle(late)[0]
		f.send()
		holder := f.d.partitionFor(d.Partition, 1).holderID(d.Event.Position)
		if got != want || holder != 6 {
			t.Errorf("the outcome is %v, want %v; member %d has the event", got, want, holder)
		}
	}
}

func TestReleaseThatACloseOvertakesEndsNoOtherDelivery(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 1)
	f.openAs(1, roaming, 1)
	release := f.fencedRelease(f.send()[1][0].Deliveries[0])
	f.d.Close(f.d.sessions[0].id, nil, 0)
	f.openAs(2, wire.Member{ID: 6}, 1)
	f.send()
	f.settle(release)
	if f.send(); f.inFlight() != 1 {
		t.Error("the release has ended the next member's delivery")
	}
}

// fencedRelease returns the release of a delivery by the member `roaming`, as it enters the log.
func (f *fixture) fencedRelease(d wire.Delivery) *timeline.Settle {
	b := timeline.SettleBatch{Partition: d.Partition, Group: 1, Generation: d.Generation}
	b.Failures = []timeline.Failure{
		{Position: d.Event.Position, Kind: timeline.FailureUntaken, Attempt: d.Attempt, Member: roaming.ID},
	}
	_, err := f.d.FenceFailures(f.times(), f.e, &b)
	must(f.t, err)
	return &timeline.Settle{Batches: []timeline.SettleBatch{b}}
}
