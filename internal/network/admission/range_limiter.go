package admission

import (
	"container/list"
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// RangeLimiter limits the number of this node's requests that are in flight to each range. Further
// requests wait in a FIFO queue, and are rejected if they would wait too long. This bounds latency
// even under overload, and an unresponsive range delays only its own requests. A RangeLimiter is
// safe for concurrent use.
type RangeLimiter struct {
	// MaxInFlight is the maximum number of requests in flight to one range. 0 means no limit.
	MaxInFlight int
	// MaxWaiting is the maximum number of requests that wait for one range.
	MaxWaiting int
	// MaxWait is how long a request may wait in the queue. The wait is extended by up to StallGrace
	// while no request to the range is completing. In that case the range is stalled rather than
	// overloaded, probably because its leader is changing.
	MaxWait, StallGrace time.Duration
	// OnReject, if set, is called for each rejected request.
	OnReject func()

	mu     sync.Mutex
	ranges map[base.RangeID]*rangeQueue
}

// rangeQueue is the state of one range. It exists only while requests to the range are in flight.
type rangeQueue struct {
	inFlight  int
	completed uint64    // number of completed requests; waiters use it to detect progress
	queue     list.List // waiting requests, each a chan struct{} that is closed to admit it
}

// Enter waits until a request to the range is admitted. If it returns nil, the caller must call
// Leave. Otherwise the error has the kind Busy or Cancelled.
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

// TryEnter is the non-blocking form of Enter. It returns false if the request would have to wait.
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

// queueOf returns the state of a range, and creates it if necessary. The caller must hold mu, and
// must then either admit or enqueue its request.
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
	const checks = 4 // number of progress checks within MaxWait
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
	case <-admitted: // the request was admitted in the meantime
		return nil
	default:
	}
	q.queue.Remove(place)
	if ctx.Err() == context.Canceled {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller cancelled the request")
	}
	return g.reject(r)
}

// completedCount returns the number of requests to a range that have completed.
func (g *RangeLimiter) completedCount(q *rangeQueue) uint64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return q.completed
}

func (g *RangeLimiter) reject(r base.RangeID) error {
	if g.OnReject != nil {
		g.OnReject()
	}
	return fault.New(fault.Busy, "range %d is overloaded: it receives more requests than it can serve", r).OnRange(r).
		WithRemedy("back off and retry")
}

// Leave completes a request and admits the next request in the queue. Call it once for each
// successful Enter or TryEnter.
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
