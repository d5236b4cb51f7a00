package client

import (
	"cmp"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// defaultAckTimeout is the time to ack an event, if the server names none.
const defaultAckTimeout = 30 * time.Second

// delivery is an event that waits in the inbox or that the application has taken.
type delivery struct {
	event      Event     // belongs to the application once it has taken it
	takenAt    time.Time // when the application took it; zero while it waits
	dropped    bool      // the application has or has acked another delivery of this event, so skip this one
	usesCredit bool      // it uses one of the stream's credits
	attempt    uint32    // of the latest delivery of this event
	// extendedBy is the argument of the last Extend, or 0. Extend also moves takenAt, so that the
	// deadline is always takenAt plus the inbox's timeout.
	extendedBy time.Duration
}

// inbox is the queue of deliveries of a stream. The application takes them in the order of
// their arrival, and the inbox remembers which events the application has not acked yet.
// Credits limit it: each delivery uses one from its arrival until it is acked or dropped. The
// lock of the Subscription guards it.
type inbox struct {
	queue    []*delivery
	held     map[eventID]*delivery // waiting or taken, and not acked
	settled  settledAcks
	credit   uint32        // free credits to give back to the server
	given    uint64        // number of events that the application took, on all streams
	taken    uint64        // number of the stream's deliveries that the application took or that were dropped
	reported uint64        // the value of taken that the server knows
	timeout  time.Duration // time to ack an event
}

// restart drops the deliveries that wait, because the server delivers them again on the next
// stream, here or to another member. Events that the application has taken stay known until
// their time to ack is over.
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

// creditMessage returns the message that gives the free credits back, and says how many deliveries the
// application has taken.
func (b *inbox) creditMessage() *almanacv1.SubscribeRequest {
	m := &almanacv1.SubscribeCredit{Credits: b.credit, Taken: b.taken}
	b.credit, b.reported = 0, b.taken
	return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Credit{Credit: m}}
}

// overdue says whether the application has not acked an event in time. It calls the event
// overdue a little early, because the server uses another clock.
func (b *inbox) overdue(d *delivery, now time.Time) bool {
	return now.Sub(d.takenAt) >= b.timeout-min(b.timeout, cmp.Or(d.extendedBy, b.timeout))/10
}

// expire frees the places of events that the application has not acked in time, because the server
// gives them to somebody. A late ack still counts, so the inbox remembers them for a while.
func (b *inbox) expire(now time.Time) {
	for id, d := range b.held {
		if late := now.Sub(d.takenAt); !d.takenAt.IsZero() && late >= b.timeout {
			if b.free(d); late >= 10*b.timeout {
				delete(b.held, id)
			}
		}
	}
}

// arrive queues a delivery. acked says that an ack of the event is on its way to the server.
func (b *inbox) arrive(d *delivery, acked bool) {
	d.usesCredit, d.attempt = true, d.event.Attempt
	id := d.event.id()
	h := b.held[id]
	switch {
	case b.settled.has(id) && !d.event.Replayed || acked:
		d.dropped = true
	case h != nil && (h.takenAt.IsZero() || !b.overdue(h, d.event.ReceivedAt)):
		d.dropped = true
		// A delivery from an earlier stream uses no credit of this stream. Now it uses the
		// credit of its copy.
		d.usesCredit, h.usesCredit = h.usesCredit, true
		h.attempt = max(h.attempt, d.attempt)
	default: // the event is new, or the application did not ack it in time and may have given it up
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

// skip removes dropped deliveries from the head of the queue. It leaves those further back,
// because the event itself may still wait before its copy, and the server counts both as
// claimed.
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

// next returns the next event for the application, or nil if none waits.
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

// ack records that the application is done with an event. It returns the attempt of its latest
// delivery, or 0 if the event is not known here.
func (b *inbox) ack(id eventID) (attempt uint32) {
	d := b.held[id]
	if d == nil {
		return 0
	}
	delete(b.held, id)
	if d.takenAt.IsZero() { // the event came again, and the application acked the earlier delivery
		d.dropped = true
		b.skip()
		return d.attempt
	}
	b.free(d)
	return d.attempt
}

// settledAcks remembers acks that the server answered recently. A copy of such an event may
// still arrive, because the orderer handed it out before it applied the ack.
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

// has says whether an event was acked recently. Most events are above all earlier deliveries of
// their partition, and then has need not search.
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
