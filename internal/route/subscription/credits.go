package subscription

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/route/session"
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
//	idle                 drained     it has used all its credits, or is given an event back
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

func (r *rangeSubscription) asked() bool { return r.supply == supplyAsked }

// delivering reports whether the range is asked, and its buffer has room for another delivery. The
// caller must hold sub.mu.
func (r *rangeSubscription) delivering() bool { return r.asked() && r.machine.MayReceive(r.limit()) }

func (r *rangeSubscription) awaitsTurn() bool {
	return r.supply == supplyDrained || r.supply == supplyBacklogged
}

// grant gives the range n more credits, if n is positive. The caller must hold sub.mu.
func (r *rangeSubscription) grant(n int) {
	if n > 0 {
		r.machine.Grant(n)
		r.poke()
	}
}

// expectsDeliveries reports whether any range is asked. The caller must hold mu.
func (s *Subscription) expectsDeliveries() bool {
	return slices.ContainsFunc(s.ranges, (*rangeSubscription).asked)
}

// unreserved returns the credits for which no delivery is buffered or expected. It is negative if
// there is a surplus. The caller must hold mu.
func (s *Subscription) unreserved() int {
	n := s.credit - len(s.buffer.queue)
	for _, r := range s.ranges {
		if r.asked() {
			n -= r.machine.Unused()
		}
	}
	return n
}

// divideCredits passes the client's credits on to the ranges. The caller must hold mu.
func (s *Subscription) divideCredits() {
	if s.credit <= len(s.buffer.queue) || s.state != stateActive {
		return // The events are left to other members.
	}
	for _, r := range s.ranges {
		if r.supply == supplyIdle {
			r.grant(s.evenShare() - r.machine.Unused() - r.machine.Buffered())
		}
	}
	for left := s.unreserved(); left > 0; {
		r := s.nextInTurn()
		if r == nil {
			return
		}
		// One batch costs fewer messages and commits than several, and fills a poll at once.
		share := left
		if r.supply == supplyDrained { // It may have no more events, and credits cannot be revoked.
			share = min(share, s.evenShare())
		}
		r.beginTurn(share)
		left -= share
	}
}

// evenShare rounds up, so that every range gets a credit.
func (s *Subscription) evenShare() int { return (s.credit + len(s.ranges) - 1) / len(s.ranges) }

// nextInTurn returns nil if no range awaits its turn. The caller must hold mu.
func (s *Subscription) nextInTurn() (next *rangeSubscription) {
	// A subscription may last for one job only, so its ID chooses the first range.
	first := int((s.subscriber.Member.ID * spread >> 32) % uint64(len(s.ranges)))
	for i := range s.ranges {
		r := s.ranges[(first+i)%len(s.ranges)]
		if !r.awaitsTurn() {
			continue
		}
		if next == nil || r.turn.next < next.turn.next {
			next = r
		}
	}
	return next
}

// beginTurn lets the range deliver n more events. The caller must hold sub.mu.
func (r *rangeSubscription) beginTurn(n int) {
	r.grant(n)
	r.supply = supplyAsked
	now := r.sub.now()
	// The ranges of a silent node must not cost one whole timeout each.
	contactEnds := max(r.startedAt, r.respondedAt).Add(membertime.Contact)
	r.turn.began = now
	r.turn.until = min(now.Add(slowResponse), contactEnds)
	r.turn.rechecks = 0
	r.turn.extra = false
	wait := r.turn.until.Sub(now)
	if r.turn.timer == nil {
		r.turn.timer = time.AfterFunc(wait, r.checkTurn)
	} else {
		r.turn.timer.Reset(wait)
	}
}

// endTurn puts the range back in line, so far behind that a slow one takes no more than an even
// share of the client's time. The caller must hold sub.mu.
func (r *rangeSubscription) endTurn(result supply) {
	r.supply = result
	r.turn.timer.Stop()
	r.sub.polls.noteTurnEnd()
	if r.turn.extra {
		return
	}
	took := r.sub.now().Sub(r.turn.began)
	usual := min(took, r.turn.took) // One pause does not make a range slow.
	r.turn.took = took
	r.turn.next = r.turn.began.Add(usual * time.Duration(len(r.sub.ranges)))
}

// checkTurn ends a turn that has timed out, and otherwise asks the leader again.
func (r *rangeSubscription) checkTurn() {
	s := r.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if !r.asked() || s.state != stateActive {
		return
	}
	left := r.turn.until.Sub(s.now())
	if left <= 0 {
		r.endTurn(supplyIdle)
		s.divideCredits()
		return
	}
	r.refreshNow()
	r.turn.timer.Reset(left)
}

// noteForecast ends the turn of a range whose leader will not use its credits. The caller must hold
// sub.mu.
func (r *rangeSubscription) noteForecast(forecast session.Forecast) {
	if !r.asked() || forecast == session.OutOfCredits {
		return
	}
	if forecast == session.OutOfEvents && r.machine.HasUnsentReturns() {
		return // The next refresh gives the leader events that this forecast has not counted.
	}
	s := r.sub
	if forecast == session.MoreEvents && r.turn.rechecks < maxRechecks {
		// The next response waits behind the deliveries.
		r.turn.until = r.respondedAt.Add(membertime.LeaderSilence)
		r.turn.timer.Reset(firstRecheck << (2 * r.turn.rechecks))
		r.turn.rechecks++
		return
	}
	r.endTurn(supplyIdle)
	if s.unreserved() > 0 {
		s.askAll() // Trying the other ranges one by one could take many round trips.
	}
	s.poke()
}

// askAll begins the turns of all waiting ranges. The caller must hold mu.
func (s *Subscription) askAll() {
	for _, r := range s.ranges {
		if r.awaitsTurn() {
			r.beginTurn(s.evenShare())
			r.turn.extra = true
		}
	}
}

// noteUsedCredits changes the state of a range that has no credits left. The caller must hold
// sub.mu.
func (r *rangeSubscription) noteUsedCredits() {
	if r.machine.Unused() > 0 {
		return
	}
	if r.asked() {
		r.endTurn(supplyBacklogged)
	} else {
		r.supply = supplyDrained
	}
}
