package subscription

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A subscription divides its client's credits among the ranges. Those that may have events take
// turns, because in a race the nearest leader would always win, and the others would send their
// events for nothing. Idle ranges have credits in addition, so that a new event needs no request.

// Another member can take the events that a leader has announced, so the gateway asks again.
const (
	// firstRecheck is the first wait. Each further one is four times as long.
	firstRecheck = time.Millisecond
	// maxRechecks gives a leader up to 1.4 s to fetch permits and to record its deliveries. The
	// responses to other refreshes count too, so that those cannot prolong a turn.
	maxRechecks = 6
)

// supply is what a subscription knows about the events of one range.
//
//	from                 to          when
//	backlogged, drained  asked       its turn begins
//	asked                backlogged  it has used all its credits
//	asked                idle        it has no more events, or is too slow
//	idle                 drained     it has used all its credits
//	backlogged           drained     it has used the credit that it got when it was split off
type supply uint8

const (
	supplyBacklogged supply = iota // it waits for a turn, with any number of credits
	supplyAsked                    // credits of the client are reserved for its deliveries
	supplyIdle                     // it keeps its credits, but no deliveries are expected
	supplyDrained                  // it waits for a turn, with at most an even share of the credits
)

// turn is the time for which a range is in the state supplyAsked.
type turn struct {
	began    clock.Mono
	until    clock.Mono    // when the turn ends if the leader stays silent
	next     clock.Mono    // orders the ranges that wait for a turn
	took     time.Duration // the length of the last turn
	rechecks int
	extra    bool        // the range races with others, and so keeps its place in line
	timer    *time.Timer // calls checkTurn
}

func (l *rangeSubscription) asked() bool { return l.supply == supplyAsked }

// delivering reports whether the range is asked, and its buffer has room for another delivery. The
// caller must hold sub.mu.
func (l *rangeSubscription) delivering() bool { return l.asked() && l.allowed() > l.received }

func (l *rangeSubscription) awaitsTurn() bool {
	return l.supply == supplyDrained || l.supply == supplyBacklogged
}

// expectsDeliveries reports whether any range is asked. The caller must hold mu.
func (s *Subscription) expectsDeliveries() bool {
	return slices.ContainsFunc(s.ranges, (*rangeSubscription).asked)
}

// nextTurnEnd returns a channel that is closed when any range's turn ends. The caller must hold mu.
func (s *Subscription) nextTurnEnd() <-chan struct{} {
	if s.turnEnded == nil {
		s.turnEnded = make(chan struct{})
	}
	return s.turnEnded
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
	for _, l := range s.ranges {
		if l.supply == supplyIdle {
			l.grant(s.evenShare() - l.unusedCredit - l.held)
		}
	}
	for left := s.unreserved(); left > 0; {
		l := s.nextInTurn()
		if l == nil {
			return
		}
		// One batch costs fewer messages and commits than several, and fills a poll at once.
		share := left
		if l.supply == supplyDrained { // It may have no more events, and credits cannot be revoked.
			share = min(share, s.evenShare())
		}
		l.beginTurn(share)
		left -= share
	}
}

// evenShare rounds up, so that every range gets a credit.
func (s *Subscription) evenShare() int { return (s.credit + len(s.ranges) - 1) / len(s.ranges) }

// nextInTurn returns nil if no range awaits its turn. The caller must hold mu.
func (s *Subscription) nextInTurn() (next *rangeSubscription) {
	// A subscription may last for one job only, so its ID chooses the first range.
	first := int((s.identity.ID * spread >> 32) % uint64(len(s.ranges)))
	for i := range s.ranges {
		l := s.ranges[(first+i)%len(s.ranges)]
		if l.awaitsTurn() && (next == nil || l.turn.next < next.turn.next) {
			next = l
		}
	}
	return next
}

// beginTurn lets the range deliver n more events. The caller must hold sub.mu.
func (l *rangeSubscription) beginTurn(n int) {
	l.grant(n)
	l.supply = supplyAsked
	now := l.sub.manager.store.Clock().Mono()
	// The ranges of a silent node must not cost one whole timeout each.
	contactEnds := max(l.startedAt, l.respondedAt).Add(membertime.Contact)
	l.turn.began = now
	l.turn.until = min(now.Add(slowResponse), contactEnds)
	l.turn.rechecks = 0
	l.turn.extra = false
	if wait := l.turn.until.Sub(now); l.turn.timer == nil {
		l.turn.timer = time.AfterFunc(wait, l.checkTurn)
	} else {
		l.turn.timer.Reset(wait)
	}
}

// endTurn puts the range back in line, so far behind that a slow one takes no more than an even
// share of the client's time. The caller must hold sub.mu.
func (l *rangeSubscription) endTurn(result supply) {
	l.supply = result
	l.turn.timer.Stop()
	if s := l.sub; s.turnEnded != nil {
		close(s.turnEnded)
		s.turnEnded = nil
	}
	if l.turn.extra {
		return
	}
	took := l.sub.manager.store.Clock().Mono().Sub(l.turn.began)
	usual := min(took, l.turn.took) // One pause does not make a range slow.
	l.turn.took = took
	l.turn.next = l.turn.began.Add(usual * time.Duration(len(l.sub.ranges)))
}

// checkTurn ends a turn that has timed out, and otherwise asks the leader again.
func (l *rangeSubscription) checkTurn() {
	s := l.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if !l.asked() || s.err != nil {
		return
	}
	left := l.turn.until.Sub(s.manager.store.Clock().Mono())
	if left <= 0 {
		l.endTurn(supplyIdle)
		s.divideCredits()
		return
	}
	l.refreshDue = true
	l.poke()
	l.turn.timer.Reset(left)
}

// noteSupply handles the response of a leader that has unused credits. The caller must hold sub.mu.
func (l *rangeSubscription) noteSupply(more bool) {
	if !l.asked() {
		return
	}
	s := l.sub
	if more && l.turn.rechecks < maxRechecks {
		// The next response waits behind the deliveries.
		l.turn.until = l.respondedAt.Add(membertime.LeaderSilence)
		l.turn.timer.Reset(firstRecheck << (2 * l.turn.rechecks))
		l.turn.rechecks++
		return
	}
	l.endTurn(supplyIdle)
	if s.unreserved() > 0 {
		s.askAll() // Trying the other ranges one by one could take many round trips.
	}
	s.poke()
}

// askAll begins the turns of all waiting ranges. The caller must hold mu.
func (s *Subscription) askAll() {
	for _, l := range s.ranges {
		if l.awaitsTurn() {
			l.beginTurn(s.evenShare())
			l.turn.extra = true
		}
	}
}

// useCredits notes that n deliveries have arrived. The caller must hold sub.mu.
func (l *rangeSubscription) useCredits(n int) {
	l.unusedCredit -= n
	switch {
	case l.unusedCredit > 0:
	case l.asked():
		l.endTurn(supplyBacklogged)
	default:
		l.supply = supplyDrained
	}
}
