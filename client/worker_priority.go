package client

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"
)

// A worker with several queues prefetches from each, and a free slot takes from the first inbox
// that has an event. Events must not wait there while other workers are idle. A subscription
// therefore returns those that stay untaken, and rests until a slot looks at it again.
//
// In a limited group, a returned event has wasted a part of the rate. The worker therefore asks
// such a group for an event only when a slot is free, and withdraws that demand once all slots are
// busy.
//
// A slot that finds a queue idle parks it. Later slots skip that queue until its subscription has
// news, so the cost of a job does not grow with the number of idle queues.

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
	subs     []*Subscription
	arrived  chan struct{}     // shared by all subscriptions
	unparked chan *sourceQueue // queues that must become active again; has room for all

	// turn is the lock of the slot that takes the next event. A mutex would stop simulated time.
	turn   chan struct{}
	queues []*sourceQueue // including the parked ones
	active []*sourceQueue // those that are not parked, in the order in which that slot asks them
	asking bool           // a timer will call withdrawDemand

	virtualNow float64 // see charge
	sequence   int     // the highest sourceQueue.sequence

	free atomic.Int32 // number of slots that wait for an event
}

// sourceQueue is one of the subscriptions of an eventSource that has several.
type sourceQueue struct {
	*Subscription
	refillBy            time.Time
	stride, virtualTime float64 // 0 without weights; see eventSource.charge
	sequence            int     // orders queues of equal virtual times
	patience            patience
}

// compare defines the order in which a slot asks the queues.
func (q *sourceQueue) compare(other *sourceQueue) int {
	return cmp.Or(cmp.Compare(q.virtualTime, other.virtualTime), cmp.Compare(q.sequence, other.sequence))
}

// newEventSource takes one share for each subscription, or nil for a strict order.
func newEventSource(subs []*Subscription, shares []float64, concurrency int) *eventSource {
	p := &eventSource{subs: subs, arrived: make(chan struct{}, 1), turn: make(chan struct{}, 1)}
	if len(subs) == 1 {
		return p
	}
	for i, s := range subs {
		slots := 0.0
		p.sequence++
		q := &sourceQueue{Subscription: s, sequence: p.sequence}
		if shares != nil {
			q.stride = strideOf(shares[i])
			slots = shares[i] * float64(concurrency)
		}
		s.prefetch.joinPool(p.arrived, slots)
		p.queues = append(p.queues, q)
	}
	p.active = slices.Clone(p.queues)
	p.unparked = make(chan *sourceQueue, len(subs))
	return p
}

func (p *eventSource) next(ctx context.Context) (*Subscription, *Event, error) {
	if len(p.subs) == 1 {
		e, err := p.subs[0].Next(ctx)
		return p.subs[0], e, err
	}
	p.free.Add(1)
	defer p.free.Add(-1)
	p.turn <- struct{}{}
	defer func() { <-p.turn }()
	if !p.asking {
		p.asking = true
		time.AfterFunc(refillDelay, p.withdrawDemand)
	}
	for ctx.Err() == nil {
		for len(p.unparked) > 0 {
			p.activate(<-p.unparked)
		}
		var refilled <-chan time.Time
		for i := 0; i < len(p.active); {
			q := p.active[i]
			if p.ask(q) {
				p.awaitRefill(q)
			}
			e, err := q.prefetch.tryNext(new(int), 0)
			if err != nil {
				return nil, nil, err
			}
			if e != nil {
				q.patience.endWait()
				p.charge(i)
				return q.Subscription, e, nil
			}
			if q.stride != 0 && q.prefetch.isLimited() {
				q.patience.beginWait(q.stride)
			}
			if left := max(time.Until(q.refillBy), time.Until(q.patience.deadline)); left > 0 {
				refilled = time.After(left)
				break
			}
			if q.prefetch.park(func() { p.unparked <- q }) {
				p.active = slices.Delete(p.active, i, i+1)
			} else {
				i++
			}
		}
		select {
		case <-p.arrived:
		case q := <-p.unparked:
			p.activate(q)
		case <-refilled:
		case <-ctx.Done():
		}
	}
	return nil, nil, ctx.Err()
}

// activate inserts a queue at its place in p.active.
func (p *eventSource) activate(q *sourceQueue) {
	i, _ := slices.BinarySearchFunc(p.active, q, (*sourceQueue).compare)
	p.active = slices.Insert(p.active, i, q)
}

// ask is prefetcher.ask for one slot or, with weights, for the queue's share of the free slots.
func (p *eventSource) ask(q *sourceQueue) (rested bool) {
	if q.stride == 0 {
		return q.prefetch.ask(1)
	}
	return q.prefetch.ask(max(int(float64(p.free.Load())/q.stride), 1))
}

// awaitRefill gives a rested queue time to deliver. It also asks the queues up to twice its rank,
// so that a slot passes thousands of empty ones after a few such delays.
func (p *eventSource) awaitRefill(q *sourceQueue) {
	q.refillBy = time.Now().Add(refillDelay)
	slices.SortFunc(p.queues, (*sourceQueue).compare)
	rank := slices.Index(p.queues, q)
	for i := rank + 1; i < min(2*rank, len(p.queues)); i++ {
		if p.ask(p.queues[i]) {
			p.queues[i].refillBy = q.refillBy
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
