package lincheck

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

// EventID identifies an event in the records of publishes and deliveries. ID is its message ID,
// which must be unique within the topic.
type EventID struct{ Topic, ID string }

// Publish is an acknowledged publish, or an acknowledged reschedule of an event to a new position.
type Publish struct {
	EventID
	Partition base.Partition
	Position  base.Position // its DueMS is the due time
	Acked     time.Duration // monotonic time of the acknowledgement
}

// Attempt is a publish with an unknown outcome: the event may be delivered or not.
type Attempt struct {
	EventID
	DueMS int64 // the requested due time
}

// Delivery is one delivery of an event, as a group member received it.
type Delivery struct {
	EventID
	Key       string // ordering key; empty if none
	Group     string
	Partition base.Partition
	Position  base.Position
	Attempt   int           // starts at 1
	AtMS      int64         // Unix milliseconds, by the clock that is used to detect early deliveries
	At        time.Duration // monotonic time of receipt
	// Joined is the monotonic time at which the receiving member began to join the group, or 0 if
	// that is unknown.
	Joined time.Duration
}

// Ack is an ack that the cluster has confirmed, so the group has finished the event.
type Ack struct {
	EventID
	Group string
	At    time.Duration // monotonic time of the confirmation
}

// Settling records that a member of an ordered group is about to ack an event, or to nack it for
// the last time.
type Settling struct {
	EventID
	Group string
	At    time.Duration // monotonic time
}

// Cancel records the cancellation of an event.
type Cancel struct {
	EventID
	// MaybeDelivered is set if the event may already have been delivered, or if the outcome of the
	// cancellation is unknown. Groups then may or may not receive the event. Otherwise the event
	// was pending or withdrawn, and no group may receive it.
	MaybeDelivered bool
}

// Cursor is the position of a group's cursor at some time between RequestedAt and At.
type Cursor struct {
	Topic           string
	Group           string
	Partition       base.Partition
	Position        base.Position
	RequestedAt, At time.Duration // monotonic times of the request and of its response
}

// EventHistory contains all event operations that clients observed.
type EventHistory struct {
	Publishes  []Publish
	Attempts   []Attempt
	Deliveries []Delivery
	Acks       []Ack
	Settlings  []Settling // only ordered groups need them
	Cancels    []Cancel
	Cursors    []Cursor
}

// Group is a group that existed before any event fell due.
type Group struct {
	Topic, Name string
	Ordered     bool // ordered mode
}

// EventRules specifies what CheckEvents expects of a history.
type EventRules struct {
	Groups []Group
	// EndMS is the latest due time, in Unix milliseconds, whose events had enough time to be
	// delivered. Events that are due later are not reported as lost.
	EndMS int64
	// EarlyMS is how many milliseconds before its due time a delivery may appear to arrive, to
	// allow for an error in the clock that measures it. It is 0 if that clock is the oracle's own.
	EarlyMS int64
}

// ViolationKind identifies the guarantee that was violated.
type ViolationKind uint8

// These are the kinds of violations.
const (
	Lost             ViolationKind = iota + 1 // the event was acknowledged and due, but never delivered (invariant 3)
	Early                                     // the event was delivered before its due time (invariant 3)
	Invented                                  // the event was delivered but never published
	Misplaced                                 // the event was delivered at another position than the acknowledged one
	CancelDelivered                           // the event was delivered although it had been cancelled (invariant 4)
	CursorRegression                          // the cursor moved backwards (invariant 5)
	// AckUndone means that the event was delivered to a member that joined after the cluster had
	// confirmed the event's ack (invariant 5).
	AckUndone
	// OutOfOrder means that a group received an event before it had settled an earlier event with
	// the same ordering key (invariant 6).
	OutOfOrder
)

var violationKinds = [...]string{
	Lost:             "lost",
	Early:            "early",
	Invented:         "invented",
	Misplaced:        "misplaced",
	CancelDelivered:  "delivered after cancel",
	CursorRegression: "cursor moved backwards",
	AckUndone:        "delivered after ack",
	OutOfOrder:       "out of order",
}

// String returns the kind in words.
func (k ViolationKind) String() string {
	if int(k) < len(violationKinds) && violationKinds[k] != "" {
		return violationKinds[k]
	}
	return fmt.Sprintf("violation_%d", uint8(k))
}

// Violation describes one violation of a delivery guarantee.
type Violation struct {
	Kind  ViolationKind
	Event EventID // for a cursor regression, only Topic is set
	Group string
	Text  string // details
}

// String returns the violation as one line.
func (v Violation) String() string {
	return fmt.Sprintf("%v: %s/%s for group %s: %s", v.Kind, v.Event.Topic, v.Event.ID, v.Group, v.Text)
}

// EventReport is the result of CheckEvents.
type EventReport struct {
	Violations []Violation
	Delivered  int // number of (event, group) pairs with at least one delivery
	Repeated   int // number of redeliveries of those pairs, which are allowed
	AfterAck   int // deliveries received after the ack was confirmed; they may have been in flight
}

type eventGroup struct {
	event EventID
	group string
}

// CheckEvents checks a history against the rules. It returns the violations in this order: undone
// acks, lost events, invalid deliveries, cursor regressions and ordering violations.
func CheckEvents(h EventHistory, rules EventRules) EventReport {
	published := make(map[EventID][]Publish)
	for _, p := range h.Publishes {
		published[p.EventID] = append(published[p.EventID], p)
	}
	cancelled := make(map[EventID]bool) // true if the cancellation definitely prevented delivery
	for _, c := range h.Cancels {
		cancelled[c.EventID] = cancelled[c.EventID] || !c.MaybeDelivered
	}
	var r EventReport
	first := r.firstDeliveries(h)
	r.checkLost(h, rules, published, cancelled, first)
	r.checkDeliveries(h, rules, published, cancelled)
	r.checkCursors(h.Cursors)
	for _, g := range rules.Groups {
		if g.Ordered {
			r.checkOrder(h, g, first)
		}
	}
	return r
}

func (r *EventReport) add(k ViolationKind, e EventID, group, format string, args ...any) {
	r.Violations = append(r.Violations, Violation{Kind: k, Event: e, Group: group, Text: fmt.Sprintf(format, args...)})
}

// firstDeliveries returns the earliest delivery of each event to each group. It also counts
// redeliveries, and reports undone acks.
func (r *EventReport) firstDeliveries(h EventHistory) map[eventGroup]Delivery {
	acked := make(map[eventGroup]time.Duration)
	for _, a := range h.Acks {
		k := eventGroup{a.EventID, a.Group}
		if at, ok := acked[k]; !ok || a.At < at {
			acked[k] = a.At
		}
	}
	first := make(map[eventGroup]Delivery)
	for _, d := range h.Deliveries {
		k := eventGroup{d.EventID, d.Group}
		if at, ok := acked[k]; ok && d.At > at {
			r.AfterAck++
			if d.Joined > at {
				r.add(AckUndone, d.EventID, d.Group,
					"ack confirmed at %v, but attempt %d was delivered at %v to a member that joined at %v",
					at, d.Attempt, d.At, d.Joined)
			}
		}
		f, ok := first[k]
		if ok {
			r.Repeated++
		}
		if !ok || d.At < f.At {
			first[k] = d
		}
	}
	r.Delivered = len(first)
	return first
}

func (r *EventReport) checkLost(h EventHistory, rules EventRules, published map[EventID][]Publish,
	cancelled map[EventID]bool, first map[eventGroup]Delivery) {
	seen := make(map[EventID]bool)
	for _, p := range h.Publishes {
		if _, gone := cancelled[p.EventID]; gone || seen[p.EventID] {
			continue
		}
		seen[p.EventID] = true
		due := slices.MaxFunc(published[p.EventID], func(a, b Publish) int {
			return cmp.Compare(a.Position.DueMS, b.Position.DueMS)
		})
		if due.Position.DueMS > rules.EndMS {
			continue
		}
		for _, g := range rules.Groups {
			if _, ok := first[eventGroup{p.EventID, g.Name}]; g.Topic == p.Topic && !ok {
				r.add(Lost, p.EventID, g.Name, "position %v acknowledged at %v, never delivered", due.Position, p.Acked)
			}
		}
	}
}

func (r *EventReport) checkDeliveries(
	h EventHistory, rules EventRules, published map[EventID][]Publish, cancelled map[EventID]bool,
) {
	attempted := make(map[EventID]int64) // earliest requested due time
	for _, a := range h.Attempts {
		if due, ok := attempted[a.EventID]; !ok || a.DueMS < due {
			attempted[a.EventID] = a.DueMS
		}
	}
	for _, d := range h.Deliveries {
		due := d.Position.DueMS
		requestedDue, ambiguous := attempted[d.EventID]
		pubs := published[d.EventID]
		placed := ambiguous // a publish with an unknown outcome may have stored the event at any position
		for _, p := range pubs {
			placed = placed || p.Partition == d.Partition && p.Position == d.Position
		}
		switch {
		case len(pubs) == 0 && !ambiguous:
			r.add(Invented, d.EventID, d.Group, "delivered at %v, never published", d.Position)
		case !placed:
			r.add(Misplaced, d.EventID, d.Group, "delivered at %d:%v, acknowledged at %d:%v",
				d.Partition, d.Position, pubs[0].Partition, pubs[0].Position)
		}
		if len(pubs) == 0 && ambiguous {
			due = max(due, requestedDue)
		}
		if d.AtMS < due-rules.EarlyMS {
			r.add(Early, d.EventID, d.Group, "due at %d, but delivered %d ms earlier", due, due-d.AtMS)
		}
		if cancelled[d.EventID] {
			r.add(CancelDelivered, d.EventID, d.Group, "attempt %d at %v", d.Attempt, d.At)
		}
	}
}

// checkCursors compares each reading of a cursor with the highest reading that ended before
// this one began. Readings that overlap may be in any order.
func (r *EventReport) checkCursors(cursors []Cursor) {
	type cursorID struct {
		topic, group string
		partition    base.Partition
	}
	at := func(c Cursor) cursorID { return cursorID{c.Topic, c.Group, c.Partition} }
	byStart, byEnd := slices.Clone(cursors), slices.Clone(cursors)
	slices.SortStableFunc(byStart, func(a, b Cursor) int { return cmp.Compare(a.RequestedAt, b.RequestedAt) })
	slices.SortStableFunc(byEnd, func(a, b Cursor) int { return cmp.Compare(a.At, b.At) })
	highest := make(map[cursorID]Cursor)
	for _, c := range byStart {
		for len(byEnd) > 0 && byEnd[0].At < c.RequestedAt {
			if h, ok := highest[at(byEnd[0])]; !ok || byEnd[0].Position.Compare(h.Position) > 0 {
				highest[at(byEnd[0])] = byEnd[0]
			}
			byEnd = byEnd[1:]
		}
		if h, ok := highest[at(c)]; ok && c.Position.Compare(h.Position) < 0 {
			r.add(CursorRegression, EventID{Topic: c.Topic}, c.Group,
				"partition %d: the cursor was %v at %v, but %v in a read that began at %v",
				c.Partition, h.Position, h.At, c.Position, c.RequestedAt)
		}
	}
}

// checkOrder checks that an ordered group first receives each event only after it has settled the
// previous event with the same ordering key. Cancelled events are ignored, because they do not
// block later ones.
func (r *EventReport) checkOrder(h EventHistory, g Group, first map[eventGroup]Delivery) {
	settled, cancelled := make(map[EventID]time.Duration), make(map[EventID]bool)
	for _, s := range h.Settlings {
		if at, ok := settled[s.EventID]; s.Group == g.Name && (!ok || s.At < at) {
			settled[s.EventID] = s.At
		}
	}
	for _, c := range h.Cancels {
		cancelled[c.EventID] = true
	}
	type orderingKey struct {
		partition base.Partition
		key       string
	}
	var keys []orderingKey // in order of first appearance, so that the report is deterministic
	events := make(map[orderingKey][]Delivery)
	for _, d := range h.Deliveries {
		if d.Topic != g.Topic || d.Group != g.Name || d.Key == "" || cancelled[d.EventID] ||
			first[eventGroup{d.EventID, g.Name}] != d {
			continue
		}
		l := orderingKey{d.Partition, d.Key}
		if events[l] == nil {
			keys = append(keys, l)
		}
		events[l] = append(events[l], d)
	}
	for _, l := range keys {
		slices.SortStableFunc(events[l], func(a, b Delivery) int { return a.Position.Compare(b.Position) })
		for i, after := range events[l][1:] {
			before := events[l][i]
			if at, ok := settled[before.EventID]; !ok || after.At < at {
				r.add(OutOfOrder, after.EventID, g.Name,
					"key %q: %v first delivered at %v, but the earlier event %s at %v was settled at %v (settled: %v)",
					l.key, after.Position, after.At, before.ID, before.Position, at, ok)
			}
		}
	}
}
