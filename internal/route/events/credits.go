package events

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A subscription divides its client's credits among the ranges. Those that may have events take
// turns, because in a race the nearest leader would always win, and the others would send their
// events for nothing. Idle ranges have credits in addition, so that a new event needs no request.

const (
	// maxTurn limits how long a slow or unavailable range withholds credits from the others.
	maxTurn = slowResponse
	// firstRecheck is how long after a leader has announced events the gateway asks whether it
	// still has any. Each further wait is four times as long.
	firstRecheck = time.Millisecond
)

// supply is what a subscription knows about the events of one range.
//
//	from                          to          when
//	unknown                       asked       the client waits for events
//	drained, backlogged           asked       the range has its turn
//	asked                         backlogged  it has used all its credits
//	asked                         idle        its leader has no more events, or the turn times out
//	idle                          drained     it has used all its credits
//	drained, backlogged           unknown     the client has waited in vain for another range
type supply uint8

const (
	supplyUnknown    supply = iota // it is asked without waiting for a turn
	supplyAsked                    // the client's credits are reserved for its deliveries
	supplyIdle                     // it keeps its credits, but no deliveries are expected
	supplyDrained                  // it waits for a turn, with at most an even share of the credits
	supplyBacklogged               // it waits for a turn, with any number of credits
)

// turn is the time for which a range is in the state supplyAsked.
type turn struct {
	until   clock.Mono
	recheck time.Duration
	timer   *time.Timer // calls checkTurn
}

func (l *rangeSubscription) asked() bool { return l.supply == supplyAsked }

func (l *rangeSubscription) awaitsTurn() bool {
	return l.supply == supplyDrained || l.supply == supplyBacklogged
}

// unreserved returns the credits for which no delivery is buffered or expected. It is negative if
// there is a surplus. The caller must hold mu.
func (s *Subscription) unreserved() int {
	n := s.credit - len(s.queue)
	for _, l := range s.ranges {
		if l.asked() {
			n -= l.unusedCredit
		}
	}
	return n
}

// divideCredits passes the client's credits on to the ranges. The caller must hold mu.
func (s *Subscription) divideCredits() {
	if s.credit <= len(s.queue) || s.err != nil {
		return // The events are left to other members.
	}
	evenShare := divideRoundingUp(s.credit, len(s.ranges))
	waiting := 0
	for _, l := range s.ranges {
		switch {
		case l.supply == supplyUnknown:
			l.ask(evenShare)
		case l.supply == supplyIdle:
			l.grant(evenShare - l.unusedCredit - l.held)
		case l.awaitsTurn():
			waiting++
		}
	}
	for left := s.unreserved(); left > 0 && waiting > 0; waiting-- {
		l := s.nextInTurn()
		share := divideRoundingUp(left, waiting)
		if l.supply == supplyDrained { // It may have no more events, and credits cannot be revoked.
			share = min(share, evenShare)
		}
		l.ask(share)
		left -= share
	}
}

func divideRoundingUp(n, parts int) int { return (n + parts - 1) / parts }

// nextInTurn requires a range that awaits its turn. The caller must hold mu.
func (s *Subscription) nextInTurn() *rangeSubscription {
	for {
		s.lastTurn = (s.lastTurn + 1) % len(s.ranges)
		if l := s.ranges[s.lastTurn]; l.awaitsTurn() {
			return l
		}
	}
}

// askAll gives credits to the ranges that await their turns. The caller must hold mu.
func (s *Subscription) askAll() {
	for _, l := range s.ranges {
		if l.awaitsTurn() {
			l.supply = supplyUnknown
		}
	}
	s.divideCredits()
}

// expectsDeliveries reports whether any range is asked. The caller must hold mu.
func (s *Subscription) expectsDeliveries() bool {
	return slices.ContainsFunc(s.ranges, (*rangeSubscription).asked)
}

// ask begins a turn in which the range may deliver n events. The caller must hold sub.mu.
func (l *rangeSubscription) ask(n int) {
	l.grant(n - l.unusedCredit)
	l.supply = supplyAsked
	now := l.sub.gateway.store.Clock().Mono()
	// The ranges of a silent node must not use up one whole turn each.
	contactEnds := max(l.startedAt, l.respondedAt).Add(membertime.Contact)
	l.turn.until = min(now.Add(maxTurn), contactEnds)
	l.turn.recheck = firstRecheck
	l.checkTurnAfter(maxTurn, now)
}

// checkTurnAfter sets the timer, at the latest for the end of the turn. The caller must hold
// sub.mu.
func (l *rangeSubscription) checkTurnAfter(wait time.Duration, now clock.Mono) {
	wait = min(wait, l.turn.until.Sub(now))
	if l.turn.timer == nil {
		l.turn.timer = time.AfterFunc(wait, l.checkTurn)
	} else {
		l.turn.timer.Reset(wait)
	}
}

// checkTurn ends a turn that has timed out, and otherwise asks the leader again.
func (l *rangeSubscription) checkTurn() {
	s := l.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if !l.asked() || s.err != nil {
		return
	}
	now := s.gateway.store.Clock().Mono()
	if now >= l.turn.until {
		l.supply = supplyIdle
		s.divideCredits()
		return
	}
	l.refreshDue = true
	l.poke()
	l.turn.recheck *= 4
	l.checkTurnAfter(maxTurn, now)
}

// noteSupply handles the response of a leader that has unused credits. The caller must hold sub.mu.
func (l *rangeSubscription) noteSupply(more bool) {
	if !l.asked() {
		return
	}
	if more {
		l.checkTurnAfter(l.turn.recheck, l.respondedAt)
		return
	}
	l.turn.timer.Stop()
	l.supply = supplyIdle
	if l.sub.unreserved() > 0 { // Trying the other ranges one by one could take many round trips.
		l.sub.askAll()
	}
	l.sub.poke()
}

// useCredits notes that n deliveries have arrived. The caller must hold sub.mu.
func (l *rangeSubscription) useCredits(n int) {
	l.unusedCredit -= n
	switch {
	case l.unusedCredit > 0:
	case l.asked():
		l.turn.timer.Stop()
		l.supply = supplyBacklogged
	default:
		l.supply = supplyDrained
	}
}
