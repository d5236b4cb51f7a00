package simtest

import (
	"fmt"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// Transactions also publish and cancel events, and the first group acks each event in the
// transaction that writes its effect.

// addEvents has a transaction publish events, as from an outbox, and perhaps cancel or move one.
func (w *World) addEvents(t *wanted) {
	for range 1 + w.rng.IntN(2) {
		w.load.events.nextID++
		id := fmt.Sprintf("e%d", w.load.events.nextID)
		e := &timeline.NewEvent{MessageID: id, OrderingKey: orderingKey(id), Payload: []byte("x")}
		if w.chance(0.7) {
			e.DueMS = w.trueMS() + w.rng.Int64N(4000) - 200
		}
		p := base.Partition(w.rng.IntN(partitions))
		if w.chance(0.2) {
			w.load.guards.guard(e, p)
		}
		t.items = append(t.items, timeline.Item{Partition: partition(p), Publish: e})
	}
	if known := w.load.events.known; len(known) > 0 && w.chance(0.5) {
		e := known[len(known)-1-w.rng.IntN(min(len(known), 20))]
		w.load.events.order.changes(e)
		w.load.restless.changes(e.id)
		it, ref := timeline.Item{Partition: partition(e.partition)}, refTo(e.id)
		if w.chance(0.5) {
			it.Cancel = &ref
			w.load.events.cancelling[e.id]++
		} else {
			it.Move = &timeline.Move{
				Partition: it.Partition, Event: ref, DueMS: max(1, w.trueMS()+w.rng.Int64N(4000)-500),
			}
			t.moved = w.load.events.moving(e.id, it.Move.DueMS)
		}
		t.items = append(t.items, it)
	}
}

// recordItems records what became of a transaction's events. If it was refused, nobody may get
// those that it would have published.
func (w *World) recordItems(t *wanted, err error) {
	if t.ownChecks {
		return
	}
	unknown := fault.KindOf(err) == fault.UnknownOutcome
	if t.moved != nil {
		t.moved(err == nil, unknown)
	}
	for _, it := range t.items {
		if it.Cancel != nil {
			w.load.events.cancelling[it.Cancel.MessageID]--
		}
	}
	if err != nil && !unknown {
		return
	}
	for i := range t.items {
		switch it := &t.items[i]; {
		case it.Partition.Topic != topic: // it will be deleted
		case it.Publish != nil:
			id := it.Publish.MessageID
			// nobody is told where it stands
			w.rec.Attempted(lincheck.Attempt{EventID: eventID(id), DueMS: it.Publish.DueMS})
			if !unknown {
				w.count.Published++
				w.load.events.published(id)
			}
		case it.Cancel != nil:
			id := it.Cancel.MessageID
			w.count.Altered++
			w.load.events.cancelled(id)
			w.rec.Cancelled(lincheck.Cancel{EventID: eventID(id), MaybeDelivered: unknown})
		case it.Move != nil:
			id := it.Move.Event.MessageID
			w.count.Altered++
			w.load.letters.strayed[id] = true
			w.rec.Attempted(lincheck.Attempt{EventID: eventID(id), DueMS: it.Move.DueMS})
		}
	}
}

const effects = "effect of "

// effectKey returns the key of an event's effect.
func effectKey(id string) string { return []string{"account/", "way/"}[len(id)%2] + effects + id }

// consume acks an event in the transaction that writes its effect.
func (m *member) consume(id string, d *wire.Delivery) {
	w := m.w
	again := func() { w.after(w.backoff(), func() { m.consume(id, d) }) }
	t := &wanted{client: 1000 + m.id}
	t.Writes = []mvcc.Write{
		{Key: logical(effectKey(id)), Value: fmt.Appendf(nil, "%d of member %d at %v", d.Attempt, m.id, w.rec.Now())},
	}
	t.items = []timeline.Item{
		{Partition: d.Partition, Ack: &timeline.Ack{
			Group: m.group, Generation: d.Generation, Position: d.Event.Position, Attempt: d.Attempt,
		}},
	}
	t.done = func(_ base.Timestamp, err error) {
		f := fault.As(err)
		switch {
		case err == nil:
			w.count.Acked++
		case f.Kind == fault.UnknownOutcome, nothingDone(err):
			again()
			return
		case f.Kind != fault.ItemRefused || timeline.Outcome(f.Item.Result) != timeline.Already:
			w.violated("an ack of %s for group %d in a transaction was answered: %v", id, m.group, err)
			return
		}
		w.load.events.settled(id, m.group)
		w.rec.Acked(lincheck.Ack{EventID: eventID(id), Group: groupName(m.group), At: w.rec.Now()})
	}
	w.commitNow(t, again)
}

// commitNow is like commit, but first learns the time, because all other clients may have stopped.
// It calls `again` if that fails.
func (w *World) commitNow(t *wanted, again func()) {
	gw := w.anyNode()
	inside(w, gw, routerTime, func(answer func(base.Timestamp, error)) {
		gw.store.Timestamps().FetchTimestamps(1, answer)
	}, func(at base.Timestamp, err error) {
		if err != nil {
			again()
			return
		}
		w.load.latest = max(w.load.latest, at)
		w.commit(t)
	})
}

// checkEffects checks that each event that the first group has acked has one effect, and no other
// one has any.
func (w *World) checkEffects() {
	if !w.cfg.Transfers || len(w.broken) > 0 {
		return
	}
	kvs, err := w.allKeys(0, 0)
	if err != nil {
		w.violated("the keys cannot be read: %v", err)
	}
	there := make(map[string]bool)
	for i, v := range versions(kvs) {
		_, id, ok := strings.Cut(v.Key, effects)
		if !ok {
			continue
		}
		if there[id] = true; kvs[i].Version != 1 {
			w.violated("K11: event %s has %d effects", id, kvs[i].Version)
		}
	}
	for _, c := range w.rec.Events().Cancels {
		there[c.ID] = true // it may count as settled
	}
	for k := range w.load.events.acked {
		if k.group == groups[0] && !there[k.id] && !poisonous(k.id, k.group) {
			w.violated("K11: event %s is acked and has no effect", k.id)
		}
	}
}
