package subscription

import (
	"container/list"
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// All clients that poll a group through one node share a subscription. Its credit is the sum of the
// events that the waiting polls ask for.

// polls is the line of a subscription's polls.
type polls struct {
	waiting   list.List     // the wake channels of the polls, oldest first
	turnEnded chan struct{} // see nextTurnEnd; nil if no poll waits for that
	idleSince clock.Mono    // when the last poll ended
}

// nextTurnEnd returns a channel that is closed when any range's turn ends.
func (p *polls) nextTurnEnd() <-chan struct{} {
	if p.turnEnded == nil {
		p.turnEnded = make(chan struct{})
	}
	return p.turnEnded
}

func (p *polls) noteTurnEnd() {
	if p.turnEnded != nil {
		close(p.turnEnded)
		p.turnEnded = nil
	}
}

// pollSource is the part of a poll that concerns one subscription. Only the poll's goroutine uses
// it.
type pollSource struct {
	sub        *Subscription
	state      sourceState
	askedAt    clock.Mono
	hadTurn    bool          // the poll has asked a leader
	place      *list.Element // in sub.polls.waiting, while the state is sourceAsked or sourceEmpty
	demand     int           // the poll's part of sub.credit
	deliveries []wire.Delivery
	receipts   []*receipt
	bytes      int // memory reserved for the deliveries
	err        error
}

// sourceState only ever increases.
type sourceState uint8

const (
	sourceUnvisited sourceState = iota
	sourceAsked                 // later sources wait until the leaders have responded
	sourceEmpty                 // the leaders had no event, and the poll waits for a new one
	sourceDone                  // the poll has its deliveries, or its error
)

// visit takes the subscription's deliveries if they are complete. It reports whether the poll may
// pass on to the next source, and otherwise returns the poll's pause.
func (x *pollSource) visit(p *poll, now clock.Mono) (_ pollPause, passed bool) {
	if x.state == sourceDone {
		return pollPause{}, true
	}
	s := x.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if x.state == sourceUnvisited {
		x.enter(p, now)
	}
	if err := s.takeCongestion(); err != nil {
		x.leave(err)
		return pollPause{}, true
	}
	x.ask()
	switch {
	case len(s.buffer.queue) > 0:
		p.noteDelivery(now)
		full := len(s.buffer.queue) >= min(x.demand, p.left.Events)
		mayLinger := !full && now < p.lingerUntil
		if mayLinger && slices.ContainsFunc(s.ranges, (*rangeSubscription).delivering) {
			return pollPause{p.lingerUntil, s.polls.nextTurnEnd()}, false
		}
		x.take(p)
		// A later source must not fill the slots for which this one still has events.
		hasRoom := !full && p.left.Bytes > 0
		return pollPause{}, hasRoom && !s.expectsDeliveries()
	case s.state != stateActive:
		x.leave(s.err)
	case x.awaitsLeaders(p, now):
		return pollPause{p.patience(x.askedAt), s.polls.nextTurnEnd()}, false
	case x.state == sourceAsked:
		x.state = sourceEmpty
		if x.hadTurn {
			p.emptyTurns++
		}
	}
	return pollPause{}, true
}

// ask passes the demand on to the ranges. The caller must hold sub.mu.
func (x *pollSource) ask() {
	x.sub.divideCredits()
	x.hadTurn = x.hadTurn || x.sub.expectsDeliveries()
}

// askEarly asks a source that the poll has not reached yet.
func (x *pollSource) askEarly(p *poll, now clock.Mono) {
	if x.state != sourceUnvisited {
		return
	}
	x.sub.mu.Lock()
	defer x.sub.mu.Unlock()
	x.enter(p, now)
	x.ask()
}

// awaitsLeaders reports whether the poll must not pass on yet, because the source's leaders may
// still deliver. A poll that has events ends instead, once it has lingered. The caller must hold
// sub.mu.
func (x *pollSource) awaitsLeaders(p *poll, now clock.Mono) bool {
	if x.state != sourceAsked || !x.sub.expectsDeliveries() {
		return false
	}
	return p.hasEvents || now < p.patience(x.askedAt)
}

// enter puts the poll in line, and adds its demand to the credits. The caller must hold sub.mu.
func (x *pollSource) enter(p *poll, now clock.Mono) {
	s := x.sub
	x.state = sourceAsked
	x.askedAt = now
	x.place = s.polls.waiting.PushBack(p.wake)
	x.demand = p.left.Events
	if s.buffer.latestSize > 0 {
		x.demand = min(x.demand, p.left.Bytes/s.buffer.latestSize+1)
	}
	s.credit += x.demand
}

// leave takes the poll out of the line. The caller must hold sub.mu.
func (x *pollSource) leave(err error) {
	x.state = sourceDone
	x.err = err
	x.sub.polls.waiting.Remove(x.place)
	// On a slow link, receipts wait behind the rest of the demand, which the next poll can use.
	if len(x.deliveries) > 0 {
		x.withdraw(min(len(x.deliveries), x.demand))
	} else {
		x.withdraw(x.demand)
	}
}

// withdraw lowers the poll's demand, and leaves the buffered deliveries to the other polls, or else
// to the group. The caller must hold sub.mu.
func (x *pollSource) withdraw(n int) {
	s := x.sub
	x.demand -= n
	s.credit -= n
	s.polls.idleSince = s.now()
	if s.credit > 0 {
		s.poke() // The signal that woke this poll was meant for the next one too.
	} else if len(s.buffer.queue) > 0 {
		s.returnSurplusSoon()
	}
}

// take passes buffered deliveries to the poll. The caller must hold sub.mu.
func (x *pollSource) take(p *poll) {
	s := x.sub
	n := 0
	for ; n < min(p.left.Events, len(s.buffer.queue)) && p.left.Bytes > 0; n++ {
		p.left.Bytes -= s.buffer.queue[n].delivery.Event.Weight()
		x.bytes += s.buffer.queue[n].bytes
	}
	p.left.Events -= n
	p.hasEvents = true
	x.receipts = s.requestReceipts(n)
	x.deliveries = s.pass(n, p.left.Name)
	s.noteTaken(n)
	x.leave(nil)
}

// stopWaiting ends the wait of a source without deliveries. `aborted` is the error with which the
// poll's context has ended, or nil.
func (x *pollSource) stopWaiting(p *poll, aborted error) {
	if x.state == sourceUnvisited || x.state == sourceDone {
		return
	}
	x.sub.mu.Lock()
	defer x.sub.mu.Unlock()
	if aborted != nil {
		x.leave(aborted)
	} else {
		x.leave(x.sub.checkLeaders(p.clock.Mono()))
	}
}

// confirm waits for the receipts of the deliveries, and returns the source's result.
func (x *pollSource) confirm(ctx context.Context) Polled {
	if len(x.deliveries) == 0 {
		return Polled{Err: x.err}
	}
	deliveries := confirmed(ctx, x.deliveries, x.receipts)
	x.sub.traceDeliveries(deliveries)
	x.sub.mu.Lock()
	defer x.sub.mu.Unlock()
	x.withdraw(x.demand)
	return Polled{Deliveries: deliveries}
}

// release frees the memory of the deliveries.
func (x *pollSource) release() {
	if x.bytes == 0 {
		return
	}
	x.sub.mu.Lock()
	defer x.sub.mu.Unlock()
	x.sub.buffer.free(x.bytes)
}
