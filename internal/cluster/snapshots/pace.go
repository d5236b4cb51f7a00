package snapshots

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// rateLimiter leaves clients their part of the network and the disks. It tells each file how long to wait,
// so that all of them together keep a rate. The zero value has no limit.
type rateLimiter struct {
	mu   sync.Mutex
	rate uint64     // bytes a second; 0: no limit
	free clock.Mono // when all files so far have had their time
}

func (p *rateLimiter) limit(rate uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rate = rate
}

// take gives n bytes their time. It returns how long that of the bytes before them still lasts.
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
