package admission

import (
	"container/list"
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// RangeLimiter limit how many requests of this node are in each range at the same time. The others
// wait, first come, first served. Gates refuse a request that would have to wait too long. So
// requests are answered in bounded time even under overload, and a range that does not answer
// delays only its own requests. They are safe for concurrent use.
type RangeLimiter struct {
	// MaxInFlight is the largest number of requests in a range. 0 means no limit.
	MaxInFlight int
	// MaxWaiting is the largest number of requests that wait for a range.
	MaxWaiting int
	// MaxWait is how long a request may wait. If no request leaves the range, the range is not
	// overloaded: probably its orderer is changing. Such time counts against Patience only
	// after it has lasted for Standstill.
	MaxWait, StallGrace time.Duration
	// Refused, if set, is called for each refused request.
	OnReject func()

	mu     sync.Mutex
	ranges map[base.RangeID]*rangeQueue
}

// rangeQueue is the gate of one range. It exists while requests are inside.
type rangeQueue struct {
	inFlight  int
	completed uint64    // number of requests that have left
	queue     list.List // of chan struct{}; closing one lets its request in
}

// Enter waits until a request may go to a range. If it returns nil, the caller must call Leave.
// Otherwise the error is Busy or Cancelled.
func (g *RangeLimiter) Enter(ctx context.Context, r base.RangeID) error {
	if g.MaxInFlight == 0 {
		return nil
	}
	g.mu.Lock()
	q := g.queueOf(r)
	if q.inFlight < g.MaxInFlight {
		q.inFlight++
		g.mu.Unlock()
		return nil
	}
	if q.queue.Len() >= g.MaxWaiting {
		g.mu.Unlock()
		return g.reject(r)
	}
	admitted := make(chan struct{})
	place := q.queue.PushBack(admitted)
	g.mu.Unlock()
	return g.wait(ctx, r, q, place, admitted)
}

// TryEnter does the same as Enter without waiting. It returns false if the request would have
// to wait.
func (g *RangeLimiter) TryEnter(r base.RangeID) bool {
	if g.MaxInFlight == 0 {
		return true
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	q := g.queueOf(r)
	if q.inFlight >= g.MaxInFlight {
		return false
	}
	q.inFlight++
	return true
}

// queueOf returns the gate of a range. mu is held, and the caller must then enter or wait.
func (g *RangeLimiter) queueOf(r base.RangeID) *rangeQueue {
	q := g.ranges[r]
	if q == nil {
		if g.ranges == nil {
			g.ranges = make(map[base.RangeID]*rangeQueue)
		}
		q = &rangeQueue{}
		g.ranges[r] = q
	}
	return q
}

func (g *RangeLimiter) wait(
	ctx context.Context, r base.RangeID, q *rangeQueue, place *list.Element, admitted chan struct{},
) error {
	const checks = 4 // how often it checks for progress within Patience
	ticker := time.NewTicker(max(1, g.MaxWait/checks))
	defer ticker.Stop()
	completed, stalled := g.completedCount(q), time.Duration(0)
	for spent := 0; spent < checks && ctx.Err() == nil; {
		select {
		case <-admitted:
			return nil
		case <-ticker.C:
		case <-ctx.Done():
		}
		if now := g.completedCount(q); now != completed || stalled >= g.StallGrace {
			completed = now
			spent++
		} else {
			stalled += g.MaxWait / checks
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	select {
	case <-admitted: // let in meanwhile
		return nil
	default:
	}
	q.queue.Remove(place)
	if ctx.Err() == context.Canceled {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
	}
	return g.reject(r)
}

// completedCount returns the number of requests that have left a range.
func (g *RangeLimiter) completedCount(q *rangeQueue) uint64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return q.completed
}

func (g *RangeLimiter) reject(r base.RangeID) error {
	if g.OnReject != nil {
		g.OnReject()
	}
	return fault.New(fault.Busy, "range %d gets more requests than it can answer", r).OnRange(r).
		WithRemedy("back off and try again")
}

// Leave lets the next request in. Call it once for each Enter that returned nil.
func (g *RangeLimiter) Leave(r base.RangeID) {
	if g.MaxInFlight == 0 {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	q := g.ranges[r]
	q.completed++
	if next := q.queue.Front(); next != nil {
		q.queue.Remove(next)
		close(next.Value.(chan struct{}))
		return
	}
	if q.inFlight--; q.inFlight == 0 {
		delete(g.ranges, r)
	}
}
