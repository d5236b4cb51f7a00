package events

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// All clients that poll a group through one node share a subscription. Its credit is the sum of the
// events that the waiting polls ask for.

const (
	// maxLinger limits how long a poll that has an event waits for more, after minPollWait.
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
	demand := s.beginPoll(&p)
	out, receipts, err := s.awaitDeliveries(ctx, &p, demand)
	// On a slow link, receipts wait behind the rest of the demand, which the next poll can use.
	defer s.endPoll(max(demand-len(out), 0))
	out = confirmed(ctx, out, receipts)
	s.traceDeliveries(out)
	return out, err
}

// beginPoll adds the demand of a poll to the credits.
func (s *Subscription) beginPoll(p *Poll) (demand int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	demand = p.Events
	if s.latestSize > 0 {
		demand = min(demand, p.Bytes/s.latestSize+1)
	}
	s.credit += demand
	return demand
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

// awaitDeliveries returns when the poll is full, when it has all that the ranges are expected to
// deliver, or when its time is up.
func (s *Subscription) awaitDeliveries(ctx context.Context, p *Poll, demand int) ([]wire.Delivery, []*receipt, error) {
	now := s.gateway.store.Clock().Mono
	began := now()
	var lingerUntil clock.Mono
	s.mu.Lock()
	defer s.mu.Unlock()
	for {
		if err := s.takeCongestion(); err != nil {
			return nil, nil, err
		}
		s.divideCredits()
		wait := began.Add(max(p.Wait, minPollWait)).Sub(now())
		switch {
		case len(s.queue) > 0:
			if lingerUntil == 0 {
				lingerUntil = max(began.Add(minPollWait), now().Add(maxLinger))
			}
			wait = lingerUntil.Sub(now())
			if wait <= 0 || len(s.queue) >= demand || !s.expectsDeliveries() {
				out, receipts := s.takeFor(p, demand)
				return out, receipts, nil
			}
		case s.err != nil:
			return nil, nil, s.err
		case wait > 0:
		case s.expectsDeliveries() && now().Sub(began) < membertime.Contact:
			wait = maxLinger // An empty response would be wrong. Another poll may get the signal.
		default:
			return nil, nil, s.checkLeaders(now())
		}
		if err := s.awaitChange(ctx, wait); err != nil {
			return nil, nil, err
		}
	}
}

// awaitChange releases mu while it waits. The caller must hold mu.
func (s *Subscription) awaitChange(ctx context.Context, limit time.Duration) error {
	s.mu.Unlock()
	defer s.mu.Lock()
	select {
	case <-ctx.Done():
		if ctx.Err() == context.DeadlineExceeded {
			return fault.Wrap(fault.Deadline, ctx.Err(), "the poll timed out before its wait had ended").
				WithRemedy("allow the call more time than its wait")
		}
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
	case <-time.After(limit):
	case <-s.changed:
	}
	return nil
}

// takeFor passes buffered deliveries to a poll. The caller must hold mu.
func (s *Subscription) takeFor(p *Poll, demand int) ([]wire.Delivery, []*receipt) {
	n := 0
	for size := 0; n < min(p.Events, len(s.queue)) && size < p.Bytes; n++ {
		size += s.queue[n].delivery.Event.Weight()
		s.sending += s.queue[n].bytes
	}
	receipts := s.requestReceipts(n)
	out := s.dequeue(n, p.Name)
	s.noteTaken(n)
	s.release()
	s.credit -= min(n, demand)
	s.passOn()
	return out, receipts
}
