package push

import (
	"cmp"
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/network/wait"
)

// inFlightLimit returns how many events the sender may hold. The caller must hold s.mu.
func (s *sender) inFlightLimit() int { return cmp.Or(int(s.group.Policy.MaxInFlight), maxInFlight) }

// pace waits until the group's rate allows a request, and returns false if ctx ends first.
// Deliveries already arrive at that rate, but their requests would start together after they had
// all waited for the target or for memory.
func (s *sender) pace(ctx context.Context) bool {
	for ctx.Err() == nil {
		delay := s.paceDelay()
		if delay == 0 {
			return true
		}
		wait.Sleep(ctx, delay)
	}
	return false
}

// paceDelay takes a token and returns 0, or returns when to try again.
func (s *sender) paceDelay() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	p, now := &s.group.Policy, time.Now()
	if p.RateEvents == 0 {
		return 0
	}
	s.tokens, s.pacedAt = min(p.Burst(), s.tokens+p.RateEvents*now.Sub(s.pacedAt).Seconds()), now
	if s.tokens < 1 {
		return min(time.Duration((1-s.tokens)/p.RateEvents*float64(time.Second))+1, time.Second)
	}
	s.tokens--
	return 0
}
