package retry

import (
	"context"
	"math"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Backoff returns the n-th delay of an exponential backoff, counted from 0.
func Backoff(first, limit time.Duration, n int) time.Duration {
	return time.Duration(min(math.Ldexp(float64(first), n), float64(limit)))
}

// Jitter multiplies a delay by a random factor between `low` and `high`.
func Jitter(d time.Duration, low, high float64) time.Duration {
	return time.Duration(float64(d) * (low + (high-low)*rand.Float64()))
}

// Pause returns the delay before a call's n-th retry, counted from 0.
func Pause(n int) time.Duration { return Jitter(Backoff(10*time.Millisecond, time.Second, n), 0.5, 1) }

// Sleep waits for d. If ctx ends earlier, it returns an error that also mentions the last failure
// of the call.
func Sleep(ctx context.Context, d time.Duration, last *rpcerr.Error) *rpcerr.Error {
	if ctx.Err() != nil {
		return rpcerr.Interrupted(ctx.Err(), last)
	}
	if d <= 0 {
		return nil
	}
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return rpcerr.Interrupted(ctx.Err(), last)
	}
}
