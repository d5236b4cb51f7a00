package dispatch

import (
	"math"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// late sends the ack of a delivery whose member may be gone.
func (f *fixture) late(d *wire.Delivery) timeline.Outcome {
	f.t.Helper()
	return f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: d.Partition, Group: 1, Generation: d.Generation,
		Acks: positions([]Batch{{Deliveries: []wire.Delivery{*d}}}), Attempts: []uint32{d.Attempt},
	}}})[0]
}

// A member of an ordered group closes its subscription while its ack is delayed. If the ack arrives
// after another member has received the event, it must not release the next event of the key.
func TestLateAckOfAMemberThatLeft(t *testing.T) {
	for _, taken := range []uint64{0, math.MaxUint64} {
		f := newOrderedFixture(t, timeline.Policy{})
		f.keyed("a", "a")
		first := f.send()[1][0].Deliveries[0]
		f.tell(1, SessionUpdate{Taken: taken})
		f.open(2, 10, modelParts[0])
		f.open(3, 10, modelParts[0])
		f.close(1)
		f.expire(0)
		again := f.pump()
		if len(again) != 1 {
			t.Fatalf("the members got %+v", again)
		}
		if out := f.late(&first); out != timeline.Expired {
			t.Errorf("the late ack was answered %d", out)
		}
		if next := f.pump(); len(next) > 0 {
			t.Errorf("another member works on the key, and %+v went out", next)
		}
	}
}

// Each member takes one event, acks it and leaves. The delivery counts of the events that were only
// prefetched do not increase, however often this happens.
func TestUntakenDeliveriesDoNotCountTowardsLimit(t *testing.T) {
	for mode := timeline.Shared; mode <= timeline.Ordered; mode++ {
		f := newFixture(t, Options{}, timeline.Policy{Mode: mode, MaxDeliveries: 3})
		ps := f.keyed("a", "b", "", "c", "d", "e", "f", "g")
		for i, pos := range ps {
			id := uint64(i)
			f.open(id, 100, modelParts[0])
			if i == 0 && mode == timeline.Ordered {
				f.openGroup()
			}
			got := f.send()[id]
			if list := positions(got); len(list) != len(ps)-i || list[0] != pos {
				t.Fatalf("mode %d: member %d got %v", mode, i, list)
			}
			f.tell(id, SessionUpdate{Taken: 1})
			if out := f.late(&got[0].Deliveries[0]); out != timeline.Done {
				t.Fatalf("mode %d: an ack was answered %d", mode, out)
			}
			f.close(id)
			f.expire(0)
		}
	}
}

// An event that always crashes its consumer is dead-lettered, and no other event is.
func TestCrashLoopDeadLettersOnlyPoisonEvent(t *testing.T) {
	for mode := timeline.Shared; mode <= timeline.Ordered; mode++ {
		f := newFixture(t, Options{}, timeline.Policy{Mode: mode, MaxDeliveries: 3})
		ps := f.keyed("a", "b", "c", "")
		for id := range uint64(4) {
			f.open(id, 100, modelParts[0])
			if id == 0 && mode == timeline.Ordered {
				f.openGroup()
			}
			if got, want := positions(f.send()[id]), ps[id/3:]; len(got) != len(want) || got[0] != want[0] {
				t.Fatalf("mode %d: member %d got %v, not %v", mode, id, got, want)
			}
			f.tell(id, SessionUpdate{Taken: 1})
			f.close(id)
			f.expire(0)
		}
		if g, _, _ := timeline.ReadGroup(f.e, modelParts[0], 1); g.Dead != 1 {
			t.Fatalf("mode %d: the group is %+v", mode, g)
		}
	}
}

// An application takes an event and hangs. Another member receives its prefetched events, and all
// new events until the application resumes.
func TestStalledMemberLosesPrefetchedEvents(t *testing.T) {
	for mode := timeline.Shared; mode <= timeline.Ordered; mode++ {
		f := newFixture(t, Options{}, timeline.Policy{Mode: mode, AckDeadlineMS: 1000, BackoffMS: 1})
		ps := f.keyed("a", "b", "c", "")
		f.open(1, 100, modelParts[0])
		if mode == timeline.Ordered {
			f.openGroup()
		}
		f.send()
		f.tell(1, SessionUpdate{Taken: 1})
		f.expire(5 * time.Second)
		f.tell(1, SessionUpdate{Extended: nil})
		f.open(2, 100, modelParts[0])
		f.expire(0)
		got := f.pump()[2]
		if len(positions(got)) != len(ps) {
			t.Errorf("mode %d: the other member got %v", mode, got)
		}
		for _, o := range got {
			for _, d := range o.Deliveries {
				if d.Attempt != 2 {
					t.Errorf("mode %d: %v may be handled twice, and comes as delivery %d",
						mode, d.Event.Position, d.Attempt)
				}
			}
		}
		f.due(0, 1)
		if got := f.pump(); len(got[1]) > 0 || len(got[2]) == 0 {
			t.Errorf("mode %d: an event went to %v", mode, got)
		}
		f.tell(1, SessionUpdate{Taken: 2})
		f.due(0, 2)
		if got := f.pump(); len(got[1]) == 0 {
			t.Errorf("mode %d: it goes on, and gets nothing: %v", mode, got)
		}
	}
}

// An application is busy with events of other ranges, or with one slow event. It keeps its
// prefetched events, even though another member is idle.
func TestSlowMemberKeepsPrefetchedEvents(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 1000})
	f.due(0, 3)
	f.open(1, 100, modelParts[0])
	f.send()
	f.open(2, 100, modelParts[0])
	for pulse := range uint64(10) {
		f.tell(1, SessionUpdate{Heartbeat: pulse + 1})
		f.tell(2, SessionUpdate{})
		f.expire(time.Second)
		if got := f.send(); len(got) > 0 {
			t.Fatalf("after %v the other member got %+v", time.Duration(pulse+1)*time.Second, got)
		}
	}
}
