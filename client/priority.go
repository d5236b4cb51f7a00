package client

import (
	"context"
	"sync"
	"time"
)

// A worker with several queues prefetches from each, and a free slot takes from the first inbox
// that has an event. Events must not wait there while other workers are idle. A subscription
// therefore returns those that stay untaken, and rests until a slot looks at it again.

const (
	// pooledSurplusTimeout is surplusTimeout for such a worker, in a group without limits.
	pooledSurplusTimeout = time.Second
	// refillDelay is how long later queues wait for the deliveries of one that has rested.
	refillDelay = 100 * time.Millisecond
)

// priorityPrefetch returns the prefetch of a queue that precedes others. Its inbox must not run
// empty during the round trip that replaces the finished jobs.
func priorityPrefetch(concurrency int) int { return 2*concurrency + 8 }

// eventSource yields the events of a worker's subscriptions, in order of priority.
type eventSource struct {
	subs    []*Subscription
	arrived chan struct{} // shared by all subscriptions

	mu       sync.Mutex  // held by the slot that takes the next event
	refillBy []time.Time // by subscription
}

func newEventSource(subs []*Subscription) *eventSource {
	p := &eventSource{subs: subs, arrived: make(chan struct{}, 1), refillBy: make([]time.Time, len(subs))}
	if len(subs) > 1 {
		for _, s := range subs {
			s.joinPool(p.arrived)
		}
	}
	return p
}

func (p *eventSource) next(ctx context.Context) (*Subscription, *Event, error) {
	if len(p.subs) == 1 {
		e, err := p.subs[0].Next(ctx)
		return p.subs[0], e, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for ctx.Err() == nil {
		var refilled <-chan time.Time
		for i, s := range p.subs {
			if s.endRest() {
				p.refillBy[i] = time.Now().Add(refillDelay)
			}
			if e, err := s.tryNext(new(int), 0); e != nil || err != nil {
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

// poolState is a subscription's part in an eventSource.
type poolState uint8

const (
	unpooled    poolState = iota
	prefetching           // it keeps events ready for the next free slot
	resting               // it grants no credits, and returns what still arrives
)

func (s *Subscription) joinPool(arrived chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.arrived = arrived
	s.pool = resting
}

// endRest reports whether the subscription was resting.
func (s *Subscription) endRest() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pool != resting {
		return false
	}
	s.pool = prefetching
	// A limited group delivers only on demand, but no slot waits while a later queue has events.
	s.inbox.demand.waiting, s.inbox.demand.batch = 1, 1
	return true
}

// restIfPooled stops the prefetching of a pooled subscription. The caller must hold s.mu.
func (s *Subscription) restIfPooled() {
	if s.pool == prefetching {
		s.pool = resting
		s.inbox.demand.waiting = 0
	}
}
