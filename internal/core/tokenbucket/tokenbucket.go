// Package tokenbucket implements the rate limiter of topics and users.
package tokenbucket

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// Bucket is a token bucket that holds one second's worth of tokens, and whose count can go
// negative. A request is admitted whenever the count is positive, even if it costs more tokens than
// are left. Later requests then wait longer.
type Bucket struct {
	tokens float64
	at     clock.Mono
}

// Wait refills the bucket, and returns how many milliseconds remain until the token count is
// positive. The refill rate is in tokens per second. A rate of 0 means no limit.
func (b *Bucket) Wait(now clock.Mono, rate float64) int64 {
	if rate == 0 {
		return 0
	}
	b.tokens, b.at = min(rate, b.tokens+rate*now.Sub(b.at).Seconds()), now
	if b.tokens > 0 {
		return 0
	}
	return 1 + int64(math.Ceil(-b.tokens/rate*1000))
}

// Take removes tokens.
func (b *Bucket) Take(tokens float64) { b.tokens -= tokens }
