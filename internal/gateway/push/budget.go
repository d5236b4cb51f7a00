package push

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/almanacdb/almanac/internal/network/admission"
)

// budget limits the memory of all push requests of a node, and charges it to the memory share of
// subscriptions. It takes at most a quarter of that share. The pool then always admits another
// delivery, so slow targets cannot starve other subscribers.
type budget struct {
	pool    *admission.Pool
	limit   int
	waiters *semaphore.Weighted
}

func newBudget(pool *admission.Pool) *budget {
	limit := pool.Limit() / 4
	return &budget{pool, int(limit), semaphore.NewWeighted(limit)}
}

// cost returns the bytes that a request holds: its event, and the encoded copy. A request that
// exceeds the whole budget runs alone.
func (b *budget) cost(weight int) int { return min(2*weight, b.limit) }

func (b *budget) tryAcquire(weight int) bool {
	ok := b.waiters.TryAcquire(int64(b.cost(weight)))
	if ok {
		b.pool.Hold(b.cost(weight))
	}
	return ok
}

func (b *budget) acquire(ctx context.Context, weight int) error {
	err := b.waiters.Acquire(ctx, int64(b.cost(weight)))
	if err == nil {
		b.pool.Hold(b.cost(weight))
	}
	return err
}

func (b *budget) release(weight int) {
	b.pool.Put(b.cost(weight))
	b.waiters.Release(int64(b.cost(weight)))
}
