package client

import (
	"context"
	"time"
)

// A worker with several queues prefetches from each, and a free slot takes from the first inbox
// that has an event. Events must not wait there while other workers are idle. A subscription
// therefore returns those that stay untaken, and rests until a slot looks at it again.
//
// In a limited group, a returned event has wasted a part of the rate. The worker therefore asks
// such a group for an event only when a slot is free, and withdraws that demand once all slots are
// busy.

const (
	// pooledSurplusTimeout is surplusTimeout for such a worker.
	pooledSurplusTimeout = time.Second
	// refillDelay is how long later queues wait for the deliveries of one that has rested.
	// Demand also lasts at least this long.
	refillDelay = 100 * time.Millisecond
	// longAbsence is the time without demand after which a limited queue counts as rested. If slots
	// become free more often, they need not wait: the next one finds the event still in the inbox.
	longAbsence = pooledSurplusTimeout - 2*refillDelay
)

// priorityPrefetch returns the prefetch of a queue that precedes others. Its inbox must not run
// empty during the round trip that replaces the finished jobs.
func priorityPrefetch(concurrency int) int { return 2*concurrency + 8 }

// eventSource yields the events of a worker's subscriptions, in order of priority.
type eventSource struct {
	subs    []*Subscription
	arrived chan struct{} // shared by all subscriptions

	// turn is the lock of the slot that takes the next event. A mutex would stop simulated time.
	turn     chan struct{}
	refillBy []time.Time // by subscription
	asking   bool        // a timer will call withdrawDemand
}

func newEventSource(subs []*Subscription) *eventSource {
	p := &eventSource{subs: subs, arrived: make(chan struct{}, 1), refillBy: make([]time.Time, len(subs))}
	p.turn = make(chan struct{}, 1)
	if len(subs) > 1 {
		for _, s := range subs {
			s.prefetch.joinPool(p.arrived)
		}
	}
	return p
}

func (p *eventSource) next(ctx context.Context) (*Subscription, *Event, error) {
	if len(p.subs) == 1 {
		e, err := p.subs[0].Next(ctx)
		return p.subs[0], e, err
	}
	p.turn <- struct{}{}
	defer func() { <-p.turn }()
	if !p.asking {
		p.asking = true
		time.AfterFunc(refillDelay, p.withdrawDemand)
	}
	for ctx.Err() == nil {
		var refilled <-chan time.Time
		for i, s := range p.subs {
			if s.prefetch.ask() {
				p.awaitRefill(i)
			}
			if e, err := s.prefetch.tryNext(new(int), 0); e != nil || err != nil {
				return s, e, err
			}
			if left := time.Until(p.refillBy[i]); left > 0 {
				refilled = time.After(left)
				break
			}
		}
		select {
		case <-p.arrived:
		case <-refilled:
		case <-ctx.Done():
		}
	}
	return nil, nil, ctx.Err()
}

// awaitRefill gives a rested queue time to deliver. It also asks the queues up to twice its rank,
// so that a slot passes thousands of empty ones after a few such delays.
func (p *eventSource) awaitRefill(rank int) {
	by := time.Now().Add(refillDelay)
	p.refillBy[rank] = by
	for i := rank + 1; i < min(2*rank, len(p.subs)); i++ {
		if p.subs[i].prefetch.ask() {
			p.refillBy[i] = by
		}
	}
}

// withdrawDemand takes effect once no slot waits for an event, because such a slot has the turn.
func (p *eventSource) withdrawDemand() {
	p.turn <- struct{}{}
	defer func() { <-p.turn }()
	p.asking = false
	for _, s := range p.subs {
		s.prefetch.stopAsking()
	}
}

// poolState is a subscription's part in an eventSource.
type poolState uint8

const (
	unpooled    poolState = iota
	prefetching           // it keeps events ready for the next free slot
	resting               // it grants no credits, and returns what still arrives
)
