package push

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/almanacdb/almanac/internal/network/admission"
)

// budget limits the memory of all push requests of a node, and charges it to the memory share of
// subscriptions. It takes at most a quarter of that share. The pool then always admits another
// delivery, so slow targets cannot starve other subscribers.
//
// Small and large events each have half of the budget. A few slow requests with large events can
// use up their half, and small events must not queue behind them.
type budget struct {
	pool         *admission.Pool
	half         int
	small, large *semaphore.Weighted

	mu          sync.Mutex
	parkingRoom int // how many more events the node's senders may park
}

// maxSmallBytes is the weight up to which an event counts as small.
const maxSmallBytes = 32 << 10

// parkedBytes estimates the memory of a parked event, including its goroutine.
const parkedBytes = 8 << 10

func newBudget(pool *admission.Pool) *budget {
	half := pool.Limit() / 8
	return &budget{
		pool: pool, half: int(half), small: semaphore.NewWeighted(half), large: semaphore.NewWeighted(half),
		parkingRoom: int(2 * half / parkedBytes),
	}
}

// tryPark reserves room for one more parked event of a sender that already has `own`. Parked events
// may take as much memory as requests, but are not charged to the pool, as they stay for hours.
// A sender never gets more than it leaves, so that one outage does not take the room of all groups.
func (b *budget) tryPark(own int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if own >= b.parkingRoom {
		return false
	}
	b.parkingRoom--
	return true
}

func (b *budget) unpark() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.parkingRoom++
}

// cost returns the half that a request uses, and the bytes that it holds: its event, and the
// encoded copy. A request that exceeds a whole half runs alone.
func (b *budget) cost(weight int) (*semaphore.Weighted, int) {
	if weight <= maxSmallBytes {
		return b.small, 2 * weight
	}
	return b.large, min(2*weight, b.half)
}

func (b *budget) tryAcquire(weight int) bool {
	half, n := b.cost(weight)
	ok := half.TryAcquire(int64(n))
	if ok {
		b.pool.Hold(n)
	}
	return ok
}

func (b *budget) acquire(ctx context.Context, weight int) error {
	half, n := b.cost(weight)
	err := half.Acquire(ctx, int64(n))
	if err == nil {
		b.pool.Hold(n)
	}
	return err
}

func (b *budget) release(weight int) {
	half, n := b.cost(weight)
	b.pool.Put(n)
	half.Release(int64(n))
}
