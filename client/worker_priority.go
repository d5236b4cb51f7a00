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

// eventSource yields the events of a worker's subscriptions, by their priority or their weights.
type eventSource struct {
	subs    []*Subscription
	arrived chan struct{} // shared by all subscriptions

	// turn is the lock of the slot that takes the next event. A mutex would stop simulated time.
	turn   chan struct{}
	queues []*sourceQueue // in the order in which that slot asks them
	asking bool           // a timer will call withdrawDemand
}

// sourceQueue is one of the subscriptions of an eventSource that has several.
type sourceQueue struct {
	*Subscription
	refillBy            time.Time
	stride, virtualTime float64 // 0 without weights; see eventSource.charge
}

// newEventSource takes one share for each subscription, or nil for a strict order.
func newEventSource(subs []*Subscription, shares []float64, concurrency int) *eventSource {
	p := &eventSource{subs: subs, arrived: make(chan struct{}, 1), turn: make(chan struct{}, 1)}
	if len(subs) == 1 {
		return p
	}
	for i, s := range subs {
		slots := 0.0
		q := &sourceQueue{Subscription: s}
		if shares != nil {
			q.stride = strideOf(shares[i])
			slots = shares[i] * float64(concurrency)
		}
		s.prefetch.joinPool(p.arrived, slots)
		p.queues = append(p.queues, q)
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
		for rank, q := range p.queues {
			if q.prefetch.ask() {
				p.awaitRefill(rank)
			}
			e, err := q.prefetch.tryNext(new(int), 0)
			if err != nil {
				return nil, nil, err
			}
			if e != nil {
				p.charge(rank)
				return q.Subscription, e, nil
			}
			if left := time.Until(q.refillBy); left > 0 {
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
	p.queues[rank].refillBy = by
	for i := rank + 1; i < min(2*rank, len(p.queues)); i++ {
		if p.queues[i].prefetch.ask() {
			p.queues[i].refillBy = by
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
