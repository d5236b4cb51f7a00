package events_test

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// dropped returns how many records of dropped ranges the catalogue holds.
func (m *member) dropped(t *testing.T) int {
	t.Helper()
	span := base.Span{Start: catalogue.DroppedKey(0), End: catalogue.DroppedKey(1 << 62)}
	reply, err := m.router.Read(t.Context(), wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: span}}})
	if err != nil {
		t.Fatal(err)
	}
	return len(reply.Results[0].KVs)
}

// remembers returns how many removed replicas a node remembers.
func (m *member) remembers(t *testing.T) int {
	t.Helper()
	removed, err := m.store.Removed(wire.MaxRemoved)
	if err != nil {
		t.Fatal(err)
	}
	return len(removed)
}

// stamp returns a timestamp as of which the catalogue is read now.
func (m *member) stamp(t *testing.T) base.Timestamp {
	t.Helper()
	reply, err := m.router.Read(t.Context(),
		wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: catalogue.RangesSpan()}}})
	if err != nil {
		t.Fatal(err)
	}
	return reply.At
}

// The record of a dropped range is deleted only after its replicas are gone, because a node that
// was offline needs the record to learn that it must remove its replica.
func TestDroppedRangesAreForgottenOnceTheirReplicasAreGone(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		one, three := w.at(1), w.at(3)
		one.create(t, wire.CreateTopic{Name: "t", Partitions: 3})
		w.well()
		ranges, err := one.router.Ranges(t.Context(), catalogue.RangesSpan(), 0)
		if err != nil {
			t.Fatal(err)
		}
		gone, asOf := ranges[len(ranges)-1], w.at(1).stamp(t)
		w.freeze(3)
		// In the second half of a minute at the latest, another leads what node 3 led.
		for end := time.Now().Add(time.Minute); time.Now().Before(end); <-time.After(time.Second) {
			if err = one.events.DeleteTopic(t.Context(), "t"); err == nil || fault.KindOf(err) == fault.NotFound {
				break
			}
		}
		<-time.After(time.Minute)
		if n := one.dropped(t); n != 3 {
			t.Errorf("%d dropped ranges are on record while a node has not destroyed its replicas, not 3", n)
		}
		if three.store.Replica(gone.Range) == nil {
			t.Error("the node that is away has no replica any more")
		}
		w.thaw(3)
		for end := time.Now().Add(time.Minute); one.dropped(t) > 0; <-time.After(time.Second) {
			if time.Now().After(end) {
				t.Fatalf("%d dropped ranges are on record a minute after all their replicas are gone", one.dropped(t))
			}
		}
		for _, n := range w.nodes {
			m := w.at(n.id)
			for end := time.Now().Add(time.Minute); m.remembers(t) > 0; <-time.After(time.Second) {
				if time.Now().After(end) {
					t.Fatalf("node %d remembers %d removals a minute after they are of no more use",
						n.id, m.remembers(t))
				}
			}
			if m.store.Replica(gone.Range) != nil {
				t.Errorf("node %d has a replica of a range that is forgotten", n.id)
			}
			if _, ok := gone.ReplicaOn(n.id); ok && fault.KindOf(m.store.CreateReplica(gone, asOf)) != fault.Invalid {
				t.Errorf("node %d makes a replica again whose removal is forgotten", n.id)
			}
		}
		w.well()
	})
}
