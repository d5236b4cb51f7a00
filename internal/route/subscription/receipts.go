package subscription

import (
	"context"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// receipt lets a poll wait for the result of session.Machine.RequestReceipt.
type receipt struct {
	done      chan struct{}
	confirmed bool // valid once done is closed
}

func (r *receipt) settle(confirmed bool) {
	r.confirmed = confirmed
	close(r.done)
}

// confirmed returns the deliveries whose receipts are confirmed. A nil receipt counts as confirmed.
func confirmed(ctx context.Context, list []wire.Delivery, receipts []*receipt) []wire.Delivery {
	kept := list[:0]
	for i, r := range receipts {
		if r != nil {
			select {
			case <-r.done:
			case <-ctx.Done():
				return nil
			}
		}
		if r == nil || r.confirmed {
			kept = append(kept, list[i])
		}
	}
	return kept
}

// requestReceipts returns a receipt for each of the first n buffered deliveries. Those of one range
// share theirs. The caller must hold mu, and pass and take the deliveries before it unlocks that.
func (s *Subscription) requestReceipts(n int) []*receipt {
	list := make([]*receipt, n)
	byRange := map[*rangeSubscription]*receipt{}
	for i := range list {
		q := &s.buffer.queue[i]
		if byRange[q.from] == nil {
			r := &receipt{done: make(chan struct{})}
			byRange[q.from] = r
			q.from.machine.RequestReceipt(q.number, r.settle)
			q.from.poke()
		}
		list[i] = byRange[q.from]
	}
	return list
}
