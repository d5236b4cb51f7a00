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

// item is an event that a partitionDispatcher tracks in memory. Either the dispatcher has read the
// event and the consumer group has not finished with it, or the event is in the group's retry list.
// An item is in one of three states:
//   - waiting for delivery;
//   - in flight to a session;
//   - failed, and waiting for the failure to be recorded in the log.
type item struct {
	owner      *partitionDispatcher
	pos        base.Position
	key        uint64 // hash of the ordering key; 0 if the event is not ordered
	deliveries uint32 // deliveries so far; also the latest attempt number
	untaken    uint32 // deliveries that no application started to process; not counted for MaxDeliveries
	recorded   uint32 // deliveries that are recorded in the log
	failures   uint32
	readyMS    int64 // earliest delivery time, by the timestamp oracle's clock
	listed     bool  // the event is in the retry list, so the group's cursor may move past it
	replayed   bool  // the group had already finished with the event, and a redrive or replay requeued it
	delivered  bool  // a member may have received the event
	flight     *delivery
	// report is the reason why the last delivery failed. It is non-zero only until that failure has
	// been recorded in the log.
	report timeline.FailureKind
}

// outstanding reports whether a delivery of the event is in flight, or has failed without the
// failure being recorded in the log yet.
func (it *item) outstanding() bool { return it.flight != nil || it.report != 0 }

type delivery struct {
	item     *item
	session  *session
	number   uint64     // sequence number of this delivery within its session
	deadline clock.Mono // ack deadline; 0 until the application starts to process the event
	sinceMS  int64      // when the event was sent, by the timestamp oracle's clock
}

// inFlight reports whether d is the current delivery of its event.
func (d *delivery) inFlight() bool { return d.item.flight == d }

// queue holds the items that are waiting for delivery, sorted by readyMS and then by position.
type queue []*item

func (q queue) find(it *item) (int, bool) {
	return slices.BinarySearchFunc(q, it, func(a, b *item) int {
		return cmp.Or(cmp.Compare(a.readyMS, b.readyMS), a.pos.Compare(b.pos))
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

// ready reports whether the first item can be delivered at nowMS, which is the timestamp oracle's
// current time.
func (q queue) ready(nowMS int64) bool { return len(q) > 0 && q[0].readyMS <= nowMS }

// expiring is an entry in the list of ack deadlines. The field `at` is the deadline that the
// delivery had when the entry was added. The delivery's deadline may have been extended since then.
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
	compactAt int // the list length at which stale entries are next removed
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
		e.list[0], e.list = expiring{}, e.list[1:]
		if !first.outdated() {
			late = append(late, first.delivery)
		}
	}
	return late
}
