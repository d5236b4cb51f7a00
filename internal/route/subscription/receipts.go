package subscription

import (
	"context"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// receipt tells a poll whether a leader has started the ack deadlines of its deliveries. The client
// gets them only then. If this node falls silent, the leader therefore knows exactly which events
// clients may have, and redelivers the others.
type receipt struct {
	first     uint64 // the lowest number of the deliveries in their session
	done      chan struct{}
	confirmed bool // valid once done is closed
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

// requestReceipts returns a receipt for each of the first n buffered deliveries. The caller must
// hold mu, and mark those as taken.
func (s *Subscription) requestReceipts(n int) []*receipt {
	list, of := make([]*receipt, n), map[*rangeSubscription]*receipt{}
	for i := 0; i < n && s.manager.KeepsEvents(); i++ {
		l := s.queue[i].from
		if of[l] == nil {
			of[l] = &receipt{first: s.queue[i].number, done: make(chan struct{})}
			l.receipts, l.refreshDue = append(l.receipts, of[l]), true
			l.poke()
		}
		list[i] = of[l]
	}
	return list
}

// settleReceipts ends the receipts of the deliveries below a number. The caller must hold sub.mu.
func (l *rangeSubscription) settleReceipts(below uint64, confirmed bool) {
	for ; len(l.receipts) > 0 && l.receipts[0].first < below; l.receipts = l.receipts[1:] {
		l.receipts[0].confirmed = confirmed
		close(l.receipts[0].done)
	}
}

// returnUnconfirmed gives back the deliveries that polls are still waiting to hand over, because
// their session ends. The caller must hold sub.mu.
func (l *rangeSubscription) returnUnconfirmed() {
	if len(l.receipts) == 0 {
		return
	}
	first := l.receipts[0].first
	l.returnWithoutCredit(first, l.passed)
	l.unrecorded = slices.DeleteFunc(l.unrecorded, func(p passedDelivery) bool { return p.number >= first })
	l.settleReceipts(math.MaxUint64, false)
}
