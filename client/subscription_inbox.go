package client

import (
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// deliveryState says who has a delivery. It only ever increases.
type deliveryState uint8

const (
	deliveryQueued deliveryState = iota // it waits for Next
	deliveryTaken                       // the application has it, even if its deadline has passed
	deliveryDone                        // the application has answered it, or it is a duplicate
	deliveryLost                        // the cluster has taken it back, and its holders have been signalled
)

// delivery is one delivery of an event. It is in inbox.held while it is queued or taken.
type delivery struct {
	event       Event // the application owns the event once it has taken it
	state       deliveryState
	usesCredit  bool // whether the delivery occupies one of the stream's flow-control credits
	takenAt     time.Time
	holds.Lease // runs while the state is deliveryTaken
}

// take starts the ack deadline of a queued delivery.
func (d *delivery) take(now time.Time) {
	d.state = deliveryTaken
	d.takenAt = now
	d.Start(now)
}

// supersedes reports whether d has arrived after the application lost the delivery e.
func (d *delivery) supersedes(e *Event) bool {
	return e.Attempt != 0 && d.event.Attempt > e.Attempt
}

// defaultAckTimeout is the ack deadline that applies if the server does not report one.
const defaultAckTimeout = 30 * time.Second

// inbox queues the deliveries of a stream until the application takes them, in order of arrival. It
// also tracks the events that the application has not acked yet. Flow-control credits bound its
// size: each delivery uses one credit from its arrival until it is acked or dropped. The mutex of
// the Subscription protects the inbox.
type inbox struct {
	queue    []*delivery
	held     map[wire.EventID]*delivery // all unacked events, whether queued or taken
	settled  settledAcks
	granted  int           // number of credits that the server has, or that deliveries use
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

func newInbox(prefetch int) inbox {
	return inbox{
		held: map[wire.EventID]*delivery{}, timeout: defaultAckTimeout,
		settled: settledAcks{limit: max(1000, 4*prefetch), highest: map[wire.AckKey]wire.EventID{}},
	}
}

// restart prepares the inbox for a new stream. It drops the queued and the expired deliveries,
// because the server redelivers them to this or another member. The other events keep their
// credits.
func (b *inbox) restart(now time.Time) {
	for _, d := range b.held {
		if d.state == deliveryQueued || d.Expired(now) {
			b.remove(d, deliveryLost)
		}
	}
	clear(b.queue)
	b.queue = b.queue[:0]
	b.granted = 0
	b.taken = 0
	b.reported = 0
	b.demand.wanted, b.demand.reported = 0, nil
	for _, d := range b.held {
		if d.usesCredit {
			b.granted++
		}
	}
}

// setTimeout adopts the group's current ack deadline, unless the server has reported none.
func (b *inbox) setTimeout(timeout time.Duration) {
	if timeout > 0 {
		b.timeout = timeout
	}
}

// deliveryOf returns the delivery with which the application has taken e, or nil if that has ended.
func (b *inbox) deliveryOf(e *Event) *delivery {
	if d := b.held[e.id()]; d != nil && &d.event == e {
		return d
	}
	return nil
}

// creditMessage builds the message that gives free flow-control credits back to the server. The
// message also reports how many deliveries the application has dequeued from the inbox.
func (b *inbox) creditMessage(credits int) *almanacv1.SubscribeCredit {
	m := &almanacv1.SubscribeCredit{Credits: uint32(credits), Taken: b.taken}
	b.granted += credits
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
	return d.Expired(now.Add(min(b.timeout, d.Allowed) / 10))
}

// expire frees the flow-control credits of events that have missed their ack deadline. The server
// will redeliver those events. The inbox still tracks them for a while, because the server accepts
// a late ack.
func (b *inbox) expire(now time.Time) {
	for _, d := range b.held {
		if !d.Expired(now) {
			continue
		}
		b.free(d)
		if d.Expired(now.Add(-9 * b.timeout)) {
			b.remove(d, deliveryLost)
		}
	}
}

// arrive adds a new delivery to the queue. Pass true for `acked` if the client has already acked
// the event or nacked this delivery, and is waiting for the server's confirmation.
func (b *inbox) arrive(d *delivery, acked bool) {
	id := d.event.id()
	d.ID = id
	d.usesCredit = true
	d.Allowed = b.timeout
	if len(b.queue) == 0 {
		b.progressAt = d.event.ReceivedAt
		b.shortest = d.Allowed
	}
	b.shortest = min(b.shortest, d.Allowed)
	h := b.held[id]
	switch {
	case b.settled.has(id) && !d.event.Replayed || acked:
		d.state = deliveryDone
	case h != nil && !b.overdue(h, d.event.ReceivedAt):
		d.state = deliveryDone
		// The new delivery d duplicates the delivery h, which the inbox already holds. If h arrived
		// on an earlier stream, it uses no flow-control credit on the current stream. In that case,
		// h takes over the credit that d uses.
		d.usesCredit, h.usesCredit = h.usesCredit, true
		h.Receipt = h.OrLater(d.Receipt)
		h.Allowed = min(h.Allowed, d.Allowed)
	default: // either a new event, or a redelivery after the application missed the ack deadline
		if h != nil {
			b.remove(h, deliveryLost)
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
	b.suspects = slices.DeleteFunc(b.suspects, func(d *delivery) bool { return d.state > deliveryTaken })
}

// remove ends a delivery that is queued or taken. A queued one keeps its credit until skip reaches
// it.
func (b *inbox) remove(d *delivery, end deliveryState) {
	delete(b.held, d.ID)
	if d.state == deliveryTaken {
		b.free(d)
	}
	d.state = end
	d.End()
	if end == deliveryLost {
		d.NotifyLost()
	}
}

// notifyAllLost signals every holder, because the subscription ends.
func (b *inbox) notifyAllLost() {
	for _, d := range b.held {
		d.NotifyLost()
	}
}

func (b *inbox) free(d *delivery) {
	if d.usesCredit {
		b.granted--
		d.usesCredit = false
	}
}

// skip removes duplicates from the front of the queue. Duplicates further back must stay until they
// reach the front. The reason is that the client reports only how many deliveries it has dequeued,
// and the server assumes FIFO order. Removing a duplicate early would make the server count the
// wrong delivery as dequeued.
func (b *inbox) skip() {
	for len(b.queue) > 0 && b.queue[0].state != deliveryQueued {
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
	d.take(now)
	d.event.taken = b.given
	b.given++
	b.skip()
	return &d.event
}

// ack records that the application has finished with an event. It ends and returns the event's
// latest delivery, or nil if there is none.
func (b *inbox) ack(e *Event) *delivery {
	d := b.held[e.id()]
	if d == nil {
		return nil
	}
	if d.state == deliveryTaken && b.demand.limited {
		b.demand.acked(d.takenAt)
	}
	if d.supersedes(e) {
		b.remove(d, deliveryLost)
	} else {
		b.remove(d, deliveryDone)
	}
	b.skip()
	return d
}

// settledAcks remembers the acks that the server has recently confirmed, in order to drop
// duplicates. An acked event can arrive again if the leader redelivered the event before applying
// the ack.
type settledAcks struct {
	limit   int // number of recent acks to remember
	batches [][]wire.EventID
	n       int                          // total number of acks in all stored batches
	highest map[wire.AckKey]wire.EventID // highest delivered position of each partition
}

// add remembers a batch of acks with the same key. It forgets the oldest batches once they are not
// needed to keep s.limit acks.
func (s *settledAcks) add(batch []wire.EventID) {
	s.batches = append(s.batches, batch)
	s.n += len(batch)
	for s.n-len(s.batches[0]) >= s.limit {
		s.n -= len(s.batches[0])
		s.batches[0], s.batches = nil, s.batches[1:]
	}
}

// has reports whether an event was acked recently. Usually the event's position is higher than any
// seen before in its partition. Such an event cannot be a duplicate, so no search is needed.
func (s *settledAcks) has(id wire.EventID) bool {
	if s.highest[id.AckKey].Before(id) {
		s.highest[id.AckKey] = id
		return false
	}
	for _, batch := range s.batches {
		if batch[0].AckKey == id.AckKey && slices.Contains(batch, id) {
			return true
		}
	}
	return false
}
