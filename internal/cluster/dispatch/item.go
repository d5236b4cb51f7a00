package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// itemBytes is about how much memory an event takes that a lane remembers, with its delivery and
// its deadline.
const itemBytes = 256

// item is an event that a lane remembers: it was handed out and is not settled, or it is in the
// group's retry list. A session has it, or it waits, or its failure is being recorded.
type item struct {
	owner      *partitionDispatcher
	pos        base.Position
	key        uint64 // hash of its ordering key in an ordered lane; 0: it is not ordered
	deliveries uint32 // so far, whether the log knows of them or not; also the number of the latest
	untaken    uint32 // those of them that count for nothing, because no application took them
	recorded   uint32 // those that the log knows of
	failures   uint32
	readyMS    int64 // oracle time before which it is not handed out
	listed     bool  // it is in the retry list, so the cursor may pass it
	replayed   bool  // the group had settled it before
	delivered  bool  // a member may have got it
	flight     *delivery
	// of the last delivery, which the log does not know yet; 0: there is nothing to record
	report timeline.FailureKind
}

// outstanding says whether a member has it, or the log is to learn of its last delivery.
func (it *item) outstanding() bool { return it.flight != nil || it.report != 0 }

type delivery struct {
	item     *item
	session  *session
	number   uint64     // of this delivery within its session
	deadline clock.Mono // for its ack; 0 until the application took it
	sinceMS  int64      // oracle time when it was handed out
}

// inFlight says whether this is the current delivery of its event.
func (d *delivery) inFlight() bool { return d.item.flight == d }

// queue holds the items that wait, by the time when they are ready, and then by position.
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

// ready says whether the first one may be handed out at an oracle time.
func (q queue) ready(nowMS int64) bool { return len(q) > 0 && q[0].readyMS <= nowMS }

// expiring is a delivery that must be acked by a time.
type expiring struct {
	at       clock.Mono
	delivery *delivery
}

// outdated says that the deadline was moved, or that the delivery is over.
func (e expiring) outdated() bool { return e.delivery.deadline != e.at || !e.delivery.inFlight() }

// expiry holds deadlines in their order. Most are added at the end.
type expiry struct {
	list      []expiring
	compactAt int // length at which outdated ones are removed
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
