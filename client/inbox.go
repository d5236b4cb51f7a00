package client

import (
	"cmp"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// defaultAckTimeout is the ack deadline that applies if the server does not report one.
const defaultAckTimeout = 30 * time.Second

// delivery is an event that waits in the inbox or that the application has taken.
type delivery struct {
	event      Event     // belongs to the application once it has taken it
	takenAt    time.Time // when the application took it; zero while it waits
	dropped    bool      // skip it: the application holds or has acked another delivery of the event
	usesCredit bool      // whether it occupies one of the stream's credits
	attempt    uint32    // attempt number of the latest delivery of this event
	// extendedBy is the argument of the last Extend, or 0. Extend also moves takenAt, so that the
	// deadline is always takenAt plus the inbox's timeout.
	extendedBy time.Duration
}

// inbox is the queue of the deliveries of a stream. The application takes them in order of arrival,
// and the inbox tracks the events that the application has not acked yet. Credits bound its size:
// each delivery uses one credit from its arrival until it is acked or dropped. The mutex of the
// Subscription protects the inbox.
type inbox struct {
	queue    []*delivery
	held     map[eventID]*delivery // unacked events, whether queued or taken
	settled  settledAcks
	credit   uint32        // free credits to return to the server
	given    uint64        // number of events that the application took, on all streams
	taken    uint64        // number of the stream's deliveries that the application took or that were dropped
	reported uint64        // the value of taken that was last reported to the server
	timeout  time.Duration // the group's ack deadline
}

// restart prepares the inbox for a new stream. It drops the queued deliveries, because the server
// redelivers them to this or another member. Events that the application has taken are tracked
// until their ack deadline expires.
func (b *inbox) restart(now time.Time) {
	clear(b.queue)
	b.queue = b.queue[:0]
	for id, d := range b.held {
		if d.takenAt.IsZero() || b.overdue(d, now) {
			delete(b.held, id)
		}
		d.usesCredit = false
	}
	b.credit, b.taken, b.reported = 0, 0, 0
}

// creditMessage returns the message that returns the free credits to the server, and reports how
// many deliveries the application has taken.
func (b *inbox) creditMessage() *almanacv1.SubscribeRequest {
	m := &almanacv1.SubscribeCredit{Credits: b.credit, Taken: b.taken}
	b.credit, b.reported = 0, b.taken
	return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Credit{Credit: m}}
}

// overdue reports whether the ack deadline of a delivery has expired. It allows a margin by
// treating the deadline as slightly earlier, because the server uses a different clock.
func (b *inbox) overdue(d *delivery, now time.Time) bool {
	return now.Sub(d.takenAt) >= b.timeout-min(b.timeout, cmp.Or(d.extendedBy, b.timeout))/10
}

// expire frees the credits of events whose ack deadline has expired, because the server redelivers
// those events. A late ack is still valid, so the inbox keeps tracking them for a while.
func (b *inbox) expire(now time.Time) {
	for id, d := range b.held {
		if late := now.Sub(d.takenAt); !d.takenAt.IsZero() && late >= b.timeout {
			if b.free(d); late >= 10*b.timeout {
				delete(b.held, id)
			}
		}
	}
}

// arrive queues a delivery. acked is set if an ack of the event is already in flight to the server.
func (b *inbox) arrive(d *delivery, acked bool) {
	d.usesCredit, d.attempt = true, d.event.Attempt
	id := d.event.id()
	h := b.held[id]
	switch {
	case b.settled.has(id) && !d.event.Replayed || acked:
		d.dropped = true
	case h != nil && (h.takenAt.IsZero() || !b.overdue(h, d.event.ReceivedAt)):
		d.dropped = true
		// If the held delivery came from an earlier stream, it uses no credit of this stream yet.
		// It takes over the credit of the duplicate.
		d.usesCredit, h.usesCredit = h.usesCredit, true
		h.attempt = max(h.attempt, d.attempt)
	default: // the event is new, or the application missed its deadline and may have abandoned it
		if h != nil {
			b.free(h)
		}
		b.held[id] = d
	}
	b.queue = append(b.queue, d)
	b.skip()
}

func (b *inbox) free(d *delivery) {
	if d.usesCredit {
		b.credit++
		d.usesCredit = false
	}
}

// skip removes dropped deliveries from the head of the queue. It leaves dropped deliveries further
// back in place, because the original may still be queued ahead of its duplicate, and the server
// counts both as not yet taken.
func (b *inbox) skip() {
	for len(b.queue) > 0 && b.queue[0].dropped {
		b.free(b.pop())
	}
}

func (b *inbox) pop() *delivery {
	d := b.queue[0]
	b.queue[0], b.queue = nil, b.queue[1:]
	b.taken++
	return d
}

// next returns the next event for the application, or nil if the queue is empty.
func (b *inbox) next(now time.Time) *Event {
	b.skip()
	if len(b.queue) == 0 {
		return nil
	}
	d := b.pop()
	d.takenAt, d.event.taken = now, b.given
	b.given++
	b.skip()
	return &d.event
}

// ack records that the application has finished with an event. It returns the attempt number of the
// event's latest delivery, or 0 if the inbox does not hold the event.
func (b *inbox) ack(id eventID) (attempt uint32) {
	d := b.held[id]
	if d == nil {
		return 0
	}
	delete(b.held, id)
	if d.takenAt.IsZero() { // the event was redelivered, and the application acked the earlier delivery
		d.dropped = true
		b.skip()
		return d.attempt
	}
	b.free(d)
	return d.attempt
}

// settledAcks remembers the acks that the server has recently confirmed. A duplicate of such an
// event may still arrive if the leader dispatched it before it applied the ack.
type settledAcks struct {
	limit   int // number of positions to remember
	batches []ackBatch
	n       int                 // number of positions in batches
	highest map[ackKey]Position // highest delivered position of each partition
}

// add remembers the acks of a batch and forgets the oldest ones.
func (s *settledAcks) add(batch ackBatch) {
	s.batches = append(s.batches, batch)
	s.n += len(batch.positions)
	for s.n-len(s.batches[0].positions) >= s.limit {
		s.n -= len(s.batches[0].positions)
		s.batches[0], s.batches = ackBatch{}, s.batches[1:]
	}
}

// has reports whether an event was acked recently. Most events have a higher position than all
// earlier deliveries of their partition, and then no search is needed.
func (s *settledAcks) has(id eventID) bool {
	if s.highest[id.ackKey].before(id.position) {
		s.highest[id.ackKey] = id.position
		return false
	}
	for _, batch := range s.batches {
		if batch.ackKey != id.ackKey {
			continue
		}
		for _, p := range batch.positions {
			if p == id.position {
				return true
			}
		}
	}
	return false
}
