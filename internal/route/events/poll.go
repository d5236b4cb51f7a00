package events

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// All clients that poll a group through one node share a subscription. Its credit is the sum of the
// events that the waiting polls ask for.

const (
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
	demand, takesTurns := s.beginPoll(&p)
	out, receipts, err := s.awaitDeliveries(ctx, &p, demand, max(p.Wait, minPollWait))
	if len(out) == 0 && err == nil && takesTurns { // An empty response must hold for all ranges.
		s.mu.Lock()
		s.askAll()
		s.mu.Unlock()
		out, receipts, err = s.awaitDeliveries(ctx, &p, demand, minPollWait)
	}
	// On a slow link, receipts wait behind the rest of the demand, which the next poll can use.
	defer s.endPoll(max(demand-len(out), 0))
	out = confirmed(ctx, out, receipts)
	s.traceDeliveries(out)
	return out, err
}

// beginPoll adds the demand of a poll to the credits. It reports whether some ranges get none yet.
func (s *Subscription) beginPoll(p *Poll) (demand int, takesTurns bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	demand = p.Events
	if s.passed > 0 { // The size of the events is known.
		demand = min(demand, p.Bytes/s.average+1)
	}
	s.credit += demand
	s.divideCredits()
	return demand, slices.ContainsFunc(s.ranges, (*rangeSubscription).awaitsTurn)
}

// endPoll withdraws the credits that a poll has not used.
func (s *Subscription) endPoll(unused int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.credit -= unused
	s.passOn()
}

// passOn leaves the buffered deliveries to the other polls, or else to the group. The caller must
// hold mu.
func (s *Subscription) passOn() {
	s.idleSince = s.gateway.store.Clock().Mono()
	if s.credit > 0 {
		s.poke() // The signal that woke this poll was meant for the next one too.
	} else if len(s.queue) > 0 {
		s.giveBackSoon()
	}
}

func (s *Subscription) awaitDeliveries(
	ctx context.Context, p *Poll, demand int, wait time.Duration,
) ([]wire.Delivery, []*receipt, error) {
	timeout := time.NewTimer(wait)
	defer timeout.Stop()
	var linger <-chan time.Time
	for timedOut, lingered := false, false; ; {
		out, receipts, lingers, err := s.tryPoll(p, demand, timedOut || lingered)
		if len(out) > 0 || err != nil || timedOut {
			return out, receipts, err
		}
		if lingers && linger == nil {
			linger = time.After(maxLinger)
		}
		select {
		case <-ctx.Done():
			return nil, nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
		case <-timeout.C:
			timedOut = true
		case <-linger:
			lingered = true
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
			l.receipts, l.refreshDue = append(l.receipts, of[l]), true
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

// tryPoll takes buffered deliveries for a poll. Unless `now` is set, it leaves them for a moment if
// more are expected that could fill the batch.
func (s *Subscription) tryPoll(
	p *Poll, demand int, now bool,
) (out []wire.Delivery, _ []*receipt, lingers bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.takeCongestion(); err != nil {
		return nil, nil, false, err
	}
	s.divideCredits()
	if len(s.queue) == 0 {
		if now && s.err == nil {
			return nil, nil, false, s.checkLeaders(s.gateway.store.Clock().Mono())
		}
		return nil, nil, false, s.err
	}
	// The next deliveries of a limited group may be waiting for the acks of these.
	if !now && len(s.queue) < demand && s.expectsDeliveries() && !s.limited {
		return nil, nil, true, nil
	}
	n := 0
	for size := 0; n < min(p.Events, len(s.queue)) && size < p.Bytes; n++ {
		size += s.queue[n].delivery.Event.Weight()
	}
	receipts := s.requestReceipts(n)
	out = s.dequeue(n, p.Name)
	s.noteTaken(n)
	s.release()
	s.credit -= min(n, demand)
	s.passOn()
	return out, receipts, false, nil
}
