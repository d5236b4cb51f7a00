package client

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/test/property"
)

// inboxModel models an application, and a server that respects credits.
type inboxModel struct {
	b         inbox
	prefetch  int
	now       time.Time
	credits   int                        // the server's
	next      uint64                     // sequence of the next new event
	sent      []wire.EventID             // by this stream, at least once
	unsettled map[wire.EventID]bool      // acked, but not confirmed by the server
	acked     map[wire.EventID]bool      // acked and confirmed
	handling  map[wire.EventID]time.Time // by the application, since when
}

const modelTimeout = 10 * time.Second

func newInboxModel(prefetch int) *inboxModel {
	return &inboxModel{
		b: inbox{
			held: map[wire.EventID]*delivery{}, timeout: modelTimeout, granted: prefetch,
			settled: settledAcks{limit: 1000, highest: map[wire.AckKey]wire.EventID{}},
		},
		prefetch: prefetch, now: time.Now(), credits: prefetch,
		unsettled: map[wire.EventID]bool{}, acked: map[wire.EventID]bool{}, handling: map[wire.EventID]time.Time{},
	}
}

func idAt(partition uint32, dueMS int64, sequence uint64) wire.EventID {
	return (&Event{Partition: partition, Position: Position{dueMS, sequence}}).id()
}

func (m *inboxModel) event(id wire.EventID) *Event {
	return &Event{Partition: id.Partition, Position: Position{id.DueMS, id.Sequence}, ReceivedAt: m.now}
}

func (m *inboxModel) deliver(id wire.EventID) {
	m.credits--
	m.b.arrive(&delivery{event: *m.event(id)}, m.unsettled[id])
	m.sent = append(m.sent, id)
}

func (m *inboxModel) New(t *rapid.T) {
	if m.credits == 0 {
		t.Skip()
	}
	m.next++
	m.deliver(idAt(uint32(m.next%3), int64(m.next/4), m.next))
}

// Copy redelivers events that the leader considers lost, overdue or unacked.
func (m *inboxModel) Copy(t *rapid.T) {
	if m.credits == 0 || len(m.sent) == 0 {
		t.Skip()
	}
	m.deliver(rapid.SampledFrom(m.sent).Draw(t, "copy"))
}

func (m *inboxModel) Take(t *rapid.T) {
	e := m.b.next(m.now)
	if e == nil {
		return
	}
	since, handled := m.handling[e.id()]
	switch {
	case m.unsettled[e.id()] || m.acked[e.id()]:
		t.Fatalf("%v was acked, and comes again", e.id())
	case handled && m.now.Sub(since) < modelTimeout*9/10:
		t.Fatalf("%v comes again while the application works on it", e.id())
	}
	m.handling[e.id()] = m.now
}

func (m *inboxModel) Ack(t *rapid.T) {
	for _, id := range m.sent { // a map has no order of its own
		if _, ok := m.handling[id]; ok && rapid.Bool().Draw(t, "ack") {
			delete(m.handling, id)
			m.unsettled[id] = true
			m.b.ack(m.event(id))
		}
	}
}

func (m *inboxModel) Settle(t *rapid.T) {
	for id := range m.unsettled {
		delete(m.unsettled, id)
		m.acked[id] = true
		m.b.settled.add([]wire.EventID{id})
	}
}

func (m *inboxModel) Credit(*rapid.T) {
	m.credits += int(m.b.creditMessage(m.prefetch - m.b.granted).Credits)
}

func (m *inboxModel) Pass(t *rapid.T) {
	m.now = m.now.Add(time.Duration(rapid.IntRange(1, 6).Draw(t, "seconds")) * time.Second)
}

func (m *inboxModel) Expire(*rapid.T) { m.b.expire(m.now) }

func (m *inboxModel) Restart(t *rapid.T) {
	m.b.restart(m.now)
	m.credits = 0
	m.Credit(t)
}

// Check verifies that each credit of the stream is in exactly one place.
func (m *inboxModel) Check(t *rapid.T) {
	places := m.credits + m.prefetch - m.b.granted
	seen := map[*delivery]bool{}
	for _, d := range m.b.queue {
		seen[d] = true
	}
	for _, d := range m.b.held {
		seen[d] = true
	}
	for d := range seen {
		if held := m.b.held[d.event.id()] == d; held != (d.state <= deliveryTaken) {
			t.Fatalf("a delivery has state %d, but held is %v", d.state, held)
		}
		if d.usesCredit {
			places++
		}
	}
	if places != m.prefetch {
		t.Fatalf("%d credits of %d", places, m.prefetch)
	}
}

// With any mix of duplicates, acks and new streams, the application never receives an event that it
// is processing or has acked, and no credit is lost or returned twice.
func TestInboxModel(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := newInboxModel(rapid.IntRange(1, 8).Draw(t, "prefetch"))
		t.Repeat(rapid.StateMachineActions(m))
	})
}

func TestSettledAcksAreBounded(t *testing.T) {
	s := settledAcks{limit: 10, highest: map[wire.AckKey]wire.EventID{}}
	for i := range uint64(100) {
		id := idAt(1, 0, i+1)
		if s.has(id) {
			t.Fatalf("%v is new", id)
		}
		s.add([]wire.EventID{id})
	}
	if s.n != 10 || len(s.batches) != 10 || !s.has(idAt(1, 0, 91)) ||
		s.has(idAt(1, 0, 90)) {
		t.Fatalf("%d remembered in %d batches", s.n, len(s.batches))
	}
}
