package dispatch

import (
	"cmp"
	"fmt"
	"slices"
)

// An item, a delivery and a session each have one state. The tables in this file list all
// transitions, and invariants.go checks what each state implies.

type itemState uint8

const (
	itemWaiting   itemState = iota // it waits for its time, its key, a lock or credits
	itemInFlight                   // a session has it
	itemFailed                     // its delivery has failed, which the log does not show yet
	itemForgotten                  // the group has finished with it, or it waits on disk
)

var itemTransitions = [][]itemState{
	itemWaiting:   {itemInFlight, itemFailed, itemForgotten},
	itemInFlight:  {itemWaiting, itemFailed},
	itemFailed:    {itemWaiting},
	itemForgotten: {},
}

// deliveryState says how much the leader knows of where an event is. The ack deadline runs in all
// states but the first and the last.
type deliveryState uint8

const (
	deliverySent     deliveryState = iota // it is in transit or in a buffer
	deliveryPresumed                      // its session was abandoned, and the application may have it
	deliveryTaken                         // the gateway has reported it as taken, and may revise that at the end
	deliveryHeld                          // the member has extended it, or has brought it from an earlier session
	deliveryEnded
)

var deliveryTransitions = [][]deliveryState{
	deliverySent:     {deliveryPresumed, deliveryTaken, deliveryHeld, deliveryEnded},
	deliveryPresumed: {deliverySent, deliveryHeld, deliveryEnded}, // its member claims or extends it
	deliveryTaken:    {deliveryHeld, deliveryEnded},
	deliveryHeld:     {deliveryEnded},
	deliveryEnded:    {},
}

// sessionState says whether a session gets events, and whether it keeps them. In the first four
// states, the session is open, which means that a gateway refreshes it.
type sessionState uint8

const (
	sessionActive     sessionState = iota // only this state gets deliveries
	sessionStalled                        // its application makes no progress, and has lost its prefetched events
	sessionSuperseded                     // its member has moved to another stream or session
	sessionOrphaned                       // its group was deleted, which the next tick tells the gateway
	sessionAbsent                         // its member may still claim all its deliveries
	sessionAbandoned                      // its remaining deliveries only wait for their ack deadlines
	sessionClosed                         // it has no deliveries
)

var sessionTransitions = [][]sessionState{
	sessionActive:     {sessionStalled, sessionSuperseded, sessionOrphaned, sessionAbsent, sessionClosed},
	sessionStalled:    {sessionActive, sessionSuperseded, sessionOrphaned, sessionAbsent, sessionClosed},
	sessionSuperseded: {sessionOrphaned, sessionAbsent, sessionClosed},
	sessionOrphaned:   {sessionAbsent, sessionClosed},
	sessionAbsent:     {sessionAbandoned, sessionClosed},
	sessionAbandoned:  {sessionClosed},
	sessionClosed:     {},
}

func (it *item) become(to itemState) { transition(it.owner.parent, itemTransitions, &it.state, to) }

func (del *delivery) become(to deliveryState) {
	transition(del.item.owner.parent, deliveryTransitions, &del.state, to)
}

// become also moves the session to the dispatcher's list for its new state.
func (s *session) become(to sessionState) {
	d := s.parent
	wasOpen := s.open()
	transition(d, sessionTransitions, &s.state, to)
	same := func(o *session) bool { return o == s }
	if wasOpen && !s.open() {
		for _, l := range s.partitions {
			l.sessions = slices.DeleteFunc(l.sessions, same)
		}
		d.sessions = slices.DeleteFunc(d.sessions, same)
		d.absent = append(d.absent, s)
	}
	if to == sessionClosed {
		d.absent = slices.DeleteFunc(d.absent, same)
	}
}

// transition changes a state. It notes a transition that the table lacks for checkInvariants, and
// does not panic, because no stored data depends on these states.
func transition[State ~uint8](d *Dispatcher, table [][]State, state *State, to State) {
	if *state != to && !slices.Contains(table[*state], to) {
		d.badTransition = cmp.Or(d.badTransition, fmt.Errorf("a %T has changed from %d to %d", to, *state, to))
	}
	*state = to
}
