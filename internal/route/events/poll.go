package events

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// All clients that poll a group through one node share a subscription. Its credit is the sum of the
// events that the waiting polls ask for.

const (
	// responseGap is the time within which a leader's deliveries follow its response to a grant.
	responseGap = time.Millisecond
	// maxLinger limits how long a poll that has an event waits for the other ranges to respond.
	maxLinger = 10 * time.Millisecond
	// minPollWait gives the leaders time to deliver the events that are already due.
	minPollWait = 50 * time.Millisecond
)

// Poll is one client's request for events.
type Poll struct {
	Events int // maximum number of events
	Bytes  int // maximum size of the events, not counting the last
	Wait   time.Duration
	Name   string // the client's name in lists of running events
}

// Poll waits for deliveries, and starts their ack deadlines. It returns none if the time runs out,
// or if their leader has just changed. It fails if the time runs out while the node reaches no
// leader of the topic. The subscription's member must be one that polls.
func (s *Subscription) Poll(ctx context.Context, p Poll) ([]wire.Delivery, error) {
	s.addDemand(p.Events)
	defer func() { s.addDemand(-p.Events) }()
	timeout := time.NewTimer(max(p.Wait, minPollWait))
	defer timeout.Stop()
	now := s.gateway.store.Clock().Mono
	var since clock.Mono // when the poll first found an event
	for over := false; ; {
		out, receipts, lingers, err := s.tryPoll(&p, over || since != 0 && now().Sub(since) >= maxLinger)
		if len(out) > 0 {
			s.addDemand(-p.Events)
			p.Events, out, over = 0, confirmed(ctx, out, receipts), true
		}
		if len(out) > 0 || err != nil || over {
			s.traceDeliveries(out)
			return out, err
		}
		var again <-chan time.Time
		if lingers {
			since, again = cmp.Or(since, now()), time.After(responseGap)
		}
		select {
		case <-ctx.Done():
			return nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
		case <-timeout.C:
			over = true
		case <-again:
		case <-s.changed:
		}
	}
}

// receipt tells a poll whether a leader has started the ack deadlines of its deliveries. The client
// gets them only then. If this node falls silent, the leader therefore knows exactly which events
// clients may have, and redelivers the others.
type receipt struct {
	first     uint64 // the lowest number of the deliveries in their session
	done      chan struct{}
	confirmed bool // valid once done is closed
}

// confirmed returns the deliveries whose receipts are confirmed. A nil receipt counts as confirmed.
func confirmed(ctx context.Context, list []wire.Delivery, receipts []*receipt) []wire.Delivery {
	kept := list[:0]
	for i, r := range receipts {
		if r != nil {
			select {
			case <-r.done:
			case <-ctx.Done():
				return nil
			}
		}
		if r == nil || r.confirmed {
			kept = append(kept, list[i])
		}
	}
	return kept
}

// requestReceipts returns a receipt for each of the first n buffered deliveries. The caller must
// hold mu, and mark those as taken.
func (s *Subscription) requestReceipts(n int) []*receipt {
	list, of := make([]*receipt, n), map[*rangeSubscription]*receipt{}
	for i := 0; i < n && s.gateway.KeepsEvents(); i++ {
		l := s.queue[i].from
		if of[l] == nil {
			of[l] = &receipt{first: s.queue[i].number, done: make(chan struct{})}
			l.receipts, l.takenUnreported = append(l.receipts, of[l]), true
			l.poke()
		}
		list[i] = of[l]
	}
	return list
}

// settleReceipts ends the receipts of the deliveries below a number. The caller must hold sub.mu.
func (l *rangeSubscription) settleReceipts(below uint64, confirmed bool) {
	for ; len(l.receipts) > 0 && l.receipts[0].first < below; l.receipts = l.receipts[1:] {
		l.receipts[0].confirmed = confirmed
		close(l.receipts[0].done)
	}
}

// returnUnconfirmed gives back the deliveries that polls are still waiting to hand over, because
// their session ends. The caller must hold sub.mu.
func (l *rangeSubscription) returnUnconfirmed() {
	if len(l.receipts) == 0 {
		return
	}
	first := l.receipts[0].first
	l.returnWithoutCredit(first, l.passed)
	l.unrecorded = slices.DeleteFunc(l.unrecorded, func(p passedDelivery) bool { return p.number >= first })
	l.settleReceipts(math.MaxUint64, false)
}

// addDemand changes the number of events that polls are waiting for.
func (s *Subscription) addDemand(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.credit += n
	switch {
	case n > 0:
	case s.credit == 0:
		if s.idleSince = s.gateway.store.Clock().Mono(); len(s.queue) > 0 {
			time.AfterFunc(prefetchHold, s.giveBack)
		}
	default:
		if s.spreadDemand(); len(s.queue) > 0 || s.err != nil {
			s.poke() // the signal that woke this poll was meant for the next one too
		}
	}
}

// spreadDemand divides the demand evenly among the ranges. Those that have used up their credits
// probably have more events, so they also share what is still missing. The caller must hold mu.
func (s *Subscription) spreadDemand() {
	missing, drained := s.credit-len(s.queue), 0
	if missing <= 0 {
		return
	}
	isDrained := func(l *rangeSubscription) bool { return l.held > 0 && l.unusedCredit <= 0 }
	for _, l := range s.ranges {
		if isDrained(l) {
			drained++
		}
	}
	for _, l := range s.ranges {
		if isDrained(l) {
			l.grant((missing + drained - 1) / drained)
		} else {
			l.grant((s.credit+len(s.ranges)-1)/len(s.ranges) - l.unusedCredit - l.held)
		}
	}
}

// tryPoll takes buffered deliveries for a poll. Unless `now` is set, it leaves them for a moment if
// a range has yet to respond, and that could fill the batch or let a slower range have its turn.
func (s *Subscription) tryPoll(p *Poll, now bool) (out []wire.Delivery, _ []*receipt, lingers bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.takeCongestion(); err != nil {
		return nil, nil, false, err
	}
	s.spreadDemand()
	at := s.gateway.store.Clock().Mono()
	if len(s.queue) == 0 {
		if now && s.err == nil {
			return nil, nil, false, s.checkLeaders(at)
		}
		return nil, nil, false, s.err
	}
	mayRespond := func(l *rangeSubscription) bool {
		return l.unusedCredit > 0 &&
			(!l.confirmed || l.granted > l.confirmedCredit || at.Sub(l.grantedAt) < responseGap)
	}
	if !now && (len(s.queue) < p.Events || s.surplusReturned) && slices.ContainsFunc(s.ranges, mayRespond) {
		return nil, nil, true, nil
	}
	if s.surplusReturned { // otherwise the range that responds first would win every time
		slices.SortStableFunc(s.queue, func(a, b queued) int { return cmp.Compare(a.from.lastTurn, b.from.lastTurn) })
		s.surplusReturned = false
	}
	n := 0
	for size := 0; n < min(p.Events, len(s.queue)) && size < p.Bytes; n++ {
		size += s.queue[n].delivery.Event.Weight()
	}
	receipts := s.requestReceipts(n)
	out = s.dequeue(n, p.Name)
	s.noteTaken(n)
	s.release()
	return out, receipts, false, nil
}
