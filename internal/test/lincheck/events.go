package lincheck

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

// EventID identifies an event in the records of publishes and deliveries. Message ids must be
// unique within their topic.
type EventID struct{ Topic, ID string }

// Publish is an acknowledged publish, or an acknowledged move of an event to a new position.
type Publish struct {
	EventID
	Partition base.Partition
	Position  base.Position // its DueMS is the due time
	Acked     time.Duration // monotonic
}

// Attempt is a publish with an unknown outcome: the event may be delivered or not.
type Attempt struct {
	EventID
	DueMS int64 // the requested due time
}

// Delivery is a delivery that a member received.
type Delivery struct {
	EventID
	Key       string // ordering key; empty if none
	Group     string
	Partition base.Partition
	Position  base.Position
	Attempt   int           // starts at 1
	AtMS      int64         // milliseconds since 1970, by the clock that judges whether it was early
	At        time.Duration // monotonic
	// Joined is when the member that received it began to join. It is monotonic time, and 0 if
	// unknown.
	Joined time.Duration
}

// Ack is an acknowledged ack: the group is done with the event.
type Ack struct {
	EventID
	Group string
	At    time.Duration // monotonic
}

// Settling is the moment at which a member of an ordered group is about to ack an event, or to
// refuse it for the last time.
type Settling struct {
	EventID
	Group string
	At    time.Duration // monotonic
}

// Cancel is the cancel of an event.
type Cancel struct {
	EventID
	// Late says that the event had perhaps been handed out, or that the outcome is unknown. Then
	// groups may get it or not. Else it was pending or withdrawn, and none may.
	Late bool
}

// Cursor is the position of a group's cursor at some time between Asked and At.
type Cursor struct {
	Topic     string
	Group     string
	Partition base.Partition
	Position  base.Position
	Asked, At time.Duration // monotonic
}

// EventHistory is everything that clients saw of events.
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

// EventRules say what CheckEvents expects of a history.
type EventRules struct {
	Groups []Group
	// EndMS is the last due time whose events had enough time to be delivered, in milliseconds
	// since 1970.
	EndMS int64
	// EarlyMS is how long before its due time a delivery may seem to arrive, because the clock
	// that judges it may be off. It is 0 for the oracle's own clock.
	EarlyMS int64
}

// ViolationKind says which promise was broken.
type ViolationKind uint8

// These are the kinds of violations.
const (
	Lost             ViolationKind = iota + 1 // the event was acknowledged and due, but never delivered (invariant 3)
	Early                                     // the event was delivered before its due time (invariant 3)
	Invented                                  // the event was delivered but never published
	Misplaced                                 // the event was delivered at another position than the acknowledged one
	CancelDelivered                           // the event was delivered although it had been cancelled (invariant 4)
	CursorRegression                          // the cursor moved backwards (invariant 5)
	// the event was delivered to a member that joined after the ack was acknowledged (invariant 5)
	AckUndone
	// a group got an event before it was done with an earlier one of the same ordering key
	// (invariant 6)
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

// Violation is a broken promise.
type Violation struct {
	Kind  ViolationKind
	Event EventID // its ID is empty for a cursor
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
	Repeated   int // number of further deliveries of such pairs; they are allowed
	AfterAck   int // how many of those came after the ack was acknowledged; they may have been on their way
}

type eventGroup struct {
	event EventID
	group string
}

// CheckEvents checks a history against the rules. It returns the violations in this order: acks
// undone and events lost, deliveries, cursors, orderings.
func CheckEvents(h EventHistory, rules EventRules) EventReport {
	published := make(map[EventID][]Publish)
	for _, p := range h.Publishes {
		published[p.EventID] = append(published[p.EventID], p)
	}
	cancelled := make(map[EventID]bool) // and surely so
	for _, c := range h.Cancels {
		cancelled[c.EventID] = cancelled[c.EventID] || !c.Late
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

// firstDeliveries returns the earliest delivery of each pair and counts the others.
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
					"acknowledged at %v, attempt %d came at %v to a member that joined at %v",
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
		placed := ambiguous // a publish with an unknown outcome may have put it anywhere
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
			r.add(Early, d.EventID, d.Group, "due %d, delivered %d ms before", due, due-d.AtMS)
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
	slices.SortStableFunc(byStart, func(a, b Cursor) int { return cmp.Compare(a.Asked, b.Asked) })
	slices.SortStableFunc(byEnd, func(a, b Cursor) int { return cmp.Compare(a.At, b.At) })
	highest := make(map[cursorID]Cursor)
	for _, c := range byStart {
		for len(byEnd) > 0 && byEnd[0].At < c.Asked {
			if h, ok := highest[at(byEnd[0])]; !ok || byEnd[0].Position.Compare(h.Position) > 0 {
				highest[at(byEnd[0])] = byEnd[0]
			}
			byEnd = byEnd[1:]
		}
		if h, ok := highest[at(c)]; ok && c.Position.Compare(h.Position) < 0 {
			r.add(CursorRegression, EventID{Topic: c.Topic}, c.Group,
				"partition %d: %v seen at %v, %v asked for at %v", c.Partition, h.Position, h.At, c.Position, c.Asked)
		}
	}
}

// checkOrder checks that each event of an ordering key comes to an ordered group for the first time
// when the group is done with the one before. A cancelled event holds up nobody.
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
	var keys []orderingKey // in the order of the history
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
					"key %q: %v first handed out at %v, but %s at %v was settled at %v (ever: %v)",
					l.key, after.Position, after.At, before.ID, before.Position, at, ok)
			}
		}
	}
}
