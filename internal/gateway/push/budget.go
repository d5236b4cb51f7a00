package push

import (
	"context"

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
}

// maxSmallBytes is the weight up to which an event counts as small.
const maxSmallBytes = 32 << 10

func newBudget(pool *admission.Pool) *budget {
	half := pool.Limit() / 8
	return &budget{pool, int(half), semaphore.NewWeighted(half), semaphore.NewWeighted(half)}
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
