package push

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/almanacdb/almanac/internal/network/admission"
)

// budget limits the memory of all push requests of a node, and charges it to the memory share of
// subscriptions. It takes less than a third of that share. The pool then always admits another
// delivery, so slow targets cannot starve other subscribers.
//
// Retries and other requests to a failing target may hang again and again for hours. They have
// their own lane, so that the events of healthy targets do not queue behind them.
type budget struct {
	pool             *admission.Pool
	healthy, failing lane
}

// lane has two parts, because a few slow requests with large events can use up theirs, and small
// events must not queue behind them.
type lane struct{ small, large budgetPart }

func newLane(partSize int64) lane { return lane{newBudgetPart(partSize), newBudgetPart(partSize)} }

type budgetPart struct {
	*semaphore.Weighted
	size int
}

func newBudgetPart(size int64) budgetPart {
	return budgetPart{semaphore.NewWeighted(size), int(size)}
}

// charge is the part of the budget that a request uses, and the bytes that it holds there.
type charge struct {
	part  budgetPart
	bytes int
}

// maxSmallBytes is the weight up to which an event counts as small.
const maxSmallBytes = 32 << 10

func newBudget(pool *admission.Pool) *budget {
	share := pool.Limit()
	return &budget{pool: pool, healthy: newLane(share / 8), failing: newLane(share / 32)}
}

// chargeFor returns what a request holds: its event, and the encoded copy. A request that exceeds a
// whole part runs alone.
func (l lane) chargeFor(weight int) charge {
	part := l.large
	if weight <= maxSmallBytes {
		part = l.small
	}
	return charge{part, min(2*weight, part.size)}
}

func (b *budget) tryAcquire(c charge) bool {
	ok := c.part.TryAcquire(int64(c.bytes))
	if ok {
		b.pool.Hold(c.bytes)
	}
	return ok
}

func (b *budget) acquire(ctx context.Context, c charge) error {
	err := c.part.Acquire(ctx, int64(c.bytes))
	if err == nil {
		b.pool.Hold(c.bytes)
	}
	return err
}

func (b *budget) release(c charge) {
	b.pool.Put(c.bytes)
	c.part.Release(int64(c.bytes))
}
