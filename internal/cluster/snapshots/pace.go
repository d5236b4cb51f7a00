package snapshots

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// rateLimiter limits the combined bandwidth of snapshot transfers, to leave network and disk
// capacity for clients. The zero value imposes no limit.
type rateLimiter struct {
	mu   sync.Mutex
	rate uint64     // bytes per second; 0 means no limit
	free clock.Mono // when all transfers admitted so far will have finished, at the configured rate
}

func (p *rateLimiter) limit(rate uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rate = rate
}

// take admits a transfer of n bytes. It returns how long the caller must wait before transferring
// them, so that earlier transfers can finish at the configured rate.
func (p *rateLimiter) take(now clock.Mono, n int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.rate == 0 {
		return 0
	}
	begin := max(now, p.free)
	p.free = begin.Add(time.Duration(float64(n) / float64(p.rate) * float64(time.Second)))
	return begin.Sub(now)
}
