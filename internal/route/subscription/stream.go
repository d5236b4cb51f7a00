package subscription

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Grant allows Next to return n more deliveries.
func (s *Subscription) Grant(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.credit += n
	s.divideCredits()
	s.poke()
}

// Refuse withdraws the subscription's credits, so that further deliveries return to the group.
func (s *Subscription) Refuse() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.buffer.freeSent()
	s.credit = 0
	s.returnSurplusSoon()
}

// Withdraw takes back up to n credits that Next has not used yet, and returns their number. The
// deliveries that the ranges still send for them return to the group.
func (s *Subscription) Withdraw(n int) int {
	s.mu.Lock()
	n = min(n, s.credit)
	s.credit -= n
	s.mu.Unlock()
	s.returnSurplus()
	return n
}

// Next waits for at least one delivery, and returns as many deliveries as the flow-control credits
// allow. It also returns when the result of Pause or Limited changes. In that case, the list can be
// empty.
func (s *Subscription) Next(ctx context.Context) ([]wire.Delivery, error) {
	for {
		out, err := s.nextBuffered()
		if err != nil {
			return nil, err
		}
		if len(out) > 0 || s.updateStatus() {
			s.traceDeliveries(out)
			return out, nil
		}
		select {
		case <-ctx.Done():
			return nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
		case <-s.changed:
		}
	}
}

// nextBuffered is like Next, but does not wait.
func (s *Subscription) nextBuffered() ([]wire.Delivery, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b := &s.buffer
	b.freeSent() // The caller has sent the previous result.
	n := min(s.credit, len(b.queue))
	if n == 0 {
		s.divideCredits()
		return nil, s.err
	}
	s.credit -= n
	if s.subscriber.AssumeTaken {
		s.reportTakenSoon()
	}
	if n < len(b.queue) {
		s.returnSurplusSoon()
	}
	for i := range n {
		b.sending += b.queue[i].bytes
	}
	return s.pass(n, s.name), nil
}
