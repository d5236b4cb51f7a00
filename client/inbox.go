package client

import (
	"cmp"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// defaultAckTimeout is the ack deadline that applies if the server does not report one.
const defaultAckTimeout = 30 * time.Second

// inbox queues the deliveries of a stream until the application takes them, in order of arrival. It
// also tracks the events that the application has not acked yet. Flow-control credits bound its
// size: each delivery uses one credit from its arrival until it is acked or dropped. The mutex of
// the Subscription protects the inbox.
type inbox struct {
	queue    []*delivery
	held     map[eventID]*delivery // all unacked events, whether still queued or already returned to the application
	settled  settledAcks
	credit   uint32        // flow-control credits that were freed but not yet returned to the server
	given    uint64        // number of events returned to the application, over all streams
	taken    uint64        // number of deliveries removed from the queue on this stream, including dropped duplicates
	reported uint64        // value of b.taken in the last report to the server
	timeout  time.Duration // the group's ack deadline
	demand   demand
	suspects []*delivery // the suspects in `held`; pruneSuspects removes those that have left it

	// progressAt is when the application last took an event, extended a deadline or had none
	// queued.
	progressAt time.Time
	shortest   time.Duration // the shortest ack deadline that has arrived since the queue was empty
}

// restart prepares the inbox for a new stream. It drops the queued deliveries, because the server
// redelivers them to this or another group member. It keeps tracking the events that the
// application has already received, until their ack deadline expires. If the member keeps those
// events, they keep their credits too, and restart returns the number of those.
func (b *inbox) restart(now time.Time, kept bool) (credits int) {
	clear(b.queue)
	b.queue = b.queue[:0]
	for id, d := range b.held {
		if d.takenAt.IsZero() || now.Sub(d.takenAt) >= b.timeout {
			delete(b.held, id)
		} else if d.usesCredit = d.usesCredit && kept; d.usesCredit {
			credits++
		}
	}
	b.credit, b.taken, b.reported = 0, 0, 0
	b.demand.wanted, b.demand.reported = 0, nil
	return credits
}

// setTimeout adopts the group's current ack deadline, unless the server has reported none. The
// deadlines of the events that the application already has do not change.
func (b *inbox) setTimeout(timeout time.Duration) {
	if timeout <= 0 || timeout == b.timeout {
		return
	}
	for _, d := range b.held {
		if !d.takenAt.IsZero() {
			d.takenAt = d.takenAt.Add(b.timeout - timeout)
		}
	}
	b.timeout = timeout
}

// creditMessage builds the message that gives free flow-control credits back to the server. The
// message also reports how many deliveries the application has dequeued from the inbox.
func (b *inbox) creditMessage(credits uint32) *almanacv1.SubscribeCredit {
	m := &almanacv1.SubscribeCredit{Credits: credits, Taken: b.taken}
	b.credit -= credits
	b.reported = b.taken
	b.demand.addTo(m)
	return m
}

// stalled reports whether the application has left the queued events alone for so long that their
// leaders may have given them to other members.
func (b *inbox) stalled(now time.Time) bool {
	// The news of any progress from now on needs up to two refreshes to reach those leaders.
	limit := b.shortest + membertime.Relay - 2*membertime.Refresh
	return len(b.queue) > 0 && now.Sub(b.progressAt) > limit
}

// overdue reports whether the ack deadline of a delivery has expired. It reports expiry slightly
// early, as a safety margin, because the server measures the deadline with a different clock.
func (b *inbox) overdue(d *delivery, now time.Time) bool {
	return now.Sub(d.takenAt) >= b.timeout-min(b.timeout, cmp.Or(d.extendedBy, d.allowed))/10
}

// expire frees the flow-control credits of events that have missed their ack deadline. The server
// will redeliver those events. The inbox still tracks them for a while, because the server accepts
// a late ack.
func (b *inbox) expire(now time.Time) {
	for id, d := range b.held {
		if late := now.Sub(d.takenAt); !d.takenAt.IsZero() && late >= b.timeout {
			if b.free(d); late >= 10*b.timeout {
				delete(b.held, id)
			}
		}
	}
}

// arrive adds a new delivery to the queue. Pass true for `acked` if the client has already acked
// the event or nacked this delivery, and is waiting for the server's confirmation.
func (b *inbox) arrive(d *delivery, acked bool) {
	d.usesCredit, d.attempt = true, d.event.Attempt
	d.allowed = b.timeout
	if len(b.queue) == 0 {
		b.progressAt = d.event.ReceivedAt
		b.shortest = d.allowed
	}
	b.shortest = min(b.shortest, d.allowed)
	id := d.event.id()
	h := b.held[id]
	switch {
	case b.settled.has(id) && !d.event.Replayed || acked:
		d.dropped = true
	case h != nil && (h.takenAt.IsZero() || !b.overdue(h, d.event.ReceivedAt)):
		d.dropped = true
		// The new delivery d duplicates the delivery h, which the inbox already holds. If h arrived
		// on an earlier stream, it uses no flow-control credit on the current stream. In that case,
		// h takes over the credit that d uses.
		d.usesCredit, h.usesCredit = h.usesCredit, true
		h.receipt = h.orLater(d.receipt)
		h.allowed = min(h.allowed, d.allowed)
	default: // either a new event, or a redelivery after the application missed the ack deadline
		if h != nil {
			b.free(h)
		}
		b.held[id] = d
		if d.event.suspect() {
			b.pruneSuspects()
			b.suspects = append(b.suspects, d)
		}
	}
	b.queue = append(b.queue, d)
	b.skip()
}

func (b *inbox) pruneSuspects() {
	b.suspects = slices.DeleteFunc(b.suspects, func(d *delivery) bool { return b.held[d.event.id()] != d })
}

// forget drops a delivery that the member has lost.
func (b *inbox) forget(d *delivery) {
	delete(b.held, d.event.id())
	b.free(d)
}

func (b *inbox) free(d *delivery) {
	if d.usesCredit {
		b.credit++
		d.usesCredit = false
	}
}

// skip removes duplicates from the front of the queue. Duplicates further back must stay until they
// reach the front. The reason is that the client reports only how many deliveries it has dequeued,
// and the server assumes FIFO order. Removing a duplicate early would make the server count the
// wrong delivery as dequeued.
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
	d.takenAt = now.Add(d.allowed - b.timeout) // as in Extend
	d.confirmedUntil = safeUntil(now, d.allowed)
	d.event.taken = b.given
	b.given++
	b.skip()
	return &d.event
}

// ack records that the application has finished with an event. It returns the receipt of the
// event's latest delivery, which is zero if the inbox does not hold the event.
func (b *inbox) ack(e *Event) receipt {
	id := e.id()
	d := b.held[id]
	if d == nil {
		return receipt{}
	}
	if d.supersedes(e) {
		d.notifyLost()
	}
	delete(b.held, id)
	d.settled = true
	// If d is still queued, it is a redelivery, and the application's ack refers to an earlier
	// delivery of the same event. Drop d as a duplicate.
	if d.takenAt.IsZero() {
		d.dropped = true
		b.skip()
		return d.receipt
	}
	if b.free(d); b.demand.limited {
		b.demand.acked(d.takenAt)
	}
	return d.receipt
}

// settledAcks remembers the acks that the server has recently confirmed, in order to drop
// duplicates. An acked event can arrive again if the leader redelivered the event before applying
// the ack.
type settledAcks struct {
	limit   int // number of recent acks to remember
	batches []ackBatch
	n       int                 // total number of acks in all stored batches
	highest map[ackKey]Position // highest delivered position of each partition
}

// add remembers a batch of acks. It forgets the oldest batches once they are not needed to keep
// s.limit acks.
func (s *settledAcks) add(batch ackBatch) {
	s.batches = append(s.batches, batch)
	s.n += len(batch.positions)
	for s.n-len(s.batches[0].positions) >= s.limit {
		s.n -= len(s.batches[0].positions)
		s.batches[0], s.batches = ackBatch{}, s.batches[1:]
	}
}

// has reports whether an event was acked recently. Usually the event's position is higher than any
// seen before in its partition. Such an event cannot be a duplicate, so no search is needed.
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
