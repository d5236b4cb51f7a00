package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// itemBytes is the approximate memory size of one tracked event, including its delivery and its
// deadline.
const itemBytes = 256

// item is an event that a partitionDispatcher tracks in memory. The dispatcher tracks the events
// that it has read until the consumer group finishes with them. It also tracks the events in the
// group's retry list.
type item struct {
	owner       *partitionDispatcher
	pos         base.Position
	state       itemState
	cursor      cursorRole
	key         uint64 // hash of the ordering key; 0 if the event has none
	name        uint64 // hash of the message ID and the key; 0 if the event has no ID, or has not been read
	deliveries  uint32 // number of deliveries so far, which is also the attempt number of the last one
	untaken     uint32 // number of deliveries that the application never picked up; MaxDeliveries ignores these
	recorded    uint32 // how many of the deliveries are recorded in the log
	failures    uint32
	nacks       uint32    // how many of the failures a member has reported
	notBeforeMS int64     // earliest delivery time, by the timestamp oracle's clock
	readyMS     int64     // the item's place in the queue of waiting items; at least notBeforeMS
	expiryMS    int64     // see timeline.ExpiryMS; as of its last read
	turn        uint32    // orders the items with the same readyMS
	hasSlot     bool      // the event has one of its key's slots
	replayed    bool      // a redrive or replay queued the event again after the group had finished with it
	delivered   bool      // a group member might already have received the event
	assigned    bool      // the log has an assignment of the event, or will get one
	cancelled   bool      // the event is withdrawn, but its holder still blocks its key or ID, or its entry remains
	exclusive   bool      // the event replaces another or was replaced, as of its last read
	round       uint16    // see timeline.Retry
	flight      *delivery // set in the state itemInFlight
	failed      *delivery // the delivery that has put the item into the state itemFailed, if any
	missedBy    *window   // the last window whose client missed the ack deadline of this event
	// report is the failure of an item in the state itemFailed. In other states it is 0, or
	// timeline.FailureAside while the item is being set aside.
	report timeline.FailureKind
}

// cursorRole says whether an item keeps its group's cursor from advancing.
type cursorRole uint8

const (
	beyondScan   cursorRole = iota // not yet, because unread events precede it; or never, because it is cancelled
	blocksCursor                   // it does, and is counted in partitionDispatcher.unlisted
	inRetryList                    // it does not, because the retry list has it
)

func (it *item) listed() bool { return it.cursor == inRetryList }

// outstanding reports whether the event has an unfinished delivery. A delivery is unfinished while
// it is in flight. A failed delivery stays unfinished until the failure is recorded in the log.
func (it *item) outstanding() bool { return it.state == itemInFlight || it.state == itemFailed }

// unanswered returns how many deliveries before the current one reached an application, and ended
// without a nack or a snooze.
func (it *item) unanswered() uint32 {
	earlier := it.deliveries - 1
	return earlier - min(earlier, it.untaken+it.nacks)
}

// generation returns the generation of the item's deliveries.
func (it *item) generation() uint64 { return timeline.InRound(it.owner.group.Generation, it.round) }

func (it *item) ref() eventRef {
	return eventRef{timeline.GroupPartition{Partition: it.owner.partition, Group: it.owner.group.Group}, it.pos}
}

// delivery is one attempt to have a member process an event.
type delivery struct {
	item     *item
	session  *session
	number   uint64     // sequence number of this delivery within its session
	deadline clock.Mono // ack deadline; 0 in the state deliverySent
	terms    timeline.Terms
	mark     windowMark
	sinceMS  int64      // when the event was sent, by the timestamp oracle's clock
	takenAt  clock.Mono // when the gateway reported that the application has the event
	member   string     // name or address of the client; a poll's is empty until then
	state    deliveryState
	record   recordState

	sinceUnknown bool // sinceMS is only the time at which a leader has learned of the delivery
}

// answered records that the client has acked or nacked the item's delivery, if there is one.
func (it *item) answered() {
	if del := it.flight; del != nil {
		del.session.window.answered(del)
	}
}

func (del *delivery) inFlight() bool { return del.state != deliveryEnded }

// taken reports whether the leader knows that the application has the event.
func (del *delivery) taken() bool { return del.state == deliveryTaken || del.state == deliveryHeld }

// timed reports whether the ack deadline runs. The assignment must then have that deadline, or each
// new leader would start it again.
func (del *delivery) timed() bool { return del.taken() || del.state == deliveryPresumed }

// heldBy reports whether del is in flight, and has not moved on to a later session than s.
func (del *delivery) heldBy(s *session) bool { return del.inFlight() && del.session == s }

// queue holds the items that are waiting for delivery, sorted by readyMS, turn and position.
type queue []*item

func (q queue) find(it *item) (int, bool) {
	return slices.BinarySearchFunc(q, it, func(a, b *item) int {
		return cmp.Or(cmp.Compare(a.readyMS, b.readyMS), cmp.Compare(a.turn, b.turn), a.pos.Compare(b.pos))
	})
}

func (q *queue) add(it *item) {
	if i, found := q.find(it); !found {
		*q = slices.Insert(*q, i, it)
	}
}

func (q *queue) remove(it *item) {
	if i, found := q.find(it); found {
		*q = slices.Delete(*q, i, i+1)
	}
}

// ready reports whether the first item in the queue can be delivered at the time nowMS. That time
// comes from the timestamp oracle.
func (q queue) ready(nowMS int64) bool { return len(q) > 0 && q[0].readyMS <= nowMS }

// readyBy returns the number of items that can be delivered at the time nowMS.
func (q queue) readyBy(nowMS int64) int {
	n, _ := slices.BinarySearchFunc(q, nowMS+1, func(it *item, ms int64) int { return cmp.Compare(it.readyMS, ms) })
	return n
}

// expiring is an entry in the list of ack deadlines. It keeps a copy of the delivery's deadline
// from when the entry was added. The copy becomes stale if the deadline is extended.
type expiring struct {
	at       clock.Mono
	delivery *delivery
}

// outdated reports whether the entry is stale, because the deadline has changed or the delivery has
// ended.
func (e expiring) outdated() bool { return e.delivery.deadline != e.at || !e.delivery.inFlight() }

// expiry is a list of ack deadlines in time order. A sorted slice is enough, because most deadlines
// are appended at the end. Stale entries are removed lazily.
type expiry struct {
	list      []expiring
	compactAt int // stale entries are purged when the list grows to this length
}

func (e *expiry) add(at clock.Mono, d *delivery) {
	d.deadline = at
	if len(e.list) >= e.compactAt {
		e.list = slices.DeleteFunc(e.list, expiring.outdated)
		e.compactAt = 2*len(e.list) + 1024
	}
	i := len(e.list)
	if i > 0 && e.list[i-1].at > at {
		i, _ = slices.BinarySearchFunc(e.list, at+1, func(x expiring, at clock.Mono) int {
			return cmp.Compare(x.at, at)
		})
	}
	e.list = slices.Insert(e.list, i, expiring{at, d})
}

// due removes and returns the deliveries whose deadline has passed.
func (e *expiry) due(now clock.Mono) (late []*delivery) {
	for len(e.list) > 0 && e.list[0].at <= now {
		first := e.list[0]
		e.list[0] = expiring{}
		e.list = e.list[1:]
		if !first.outdated() {
			late = append(late, first.delivery)
		}
	}
	return late
}
