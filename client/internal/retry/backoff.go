package retry

import (
	"context"
	"math"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Doubling returns the n-th delay of an exponential backoff, counted from 1.
func Doubling(first, limit time.Duration, n uint32) time.Duration {
	return time.Duration(min(math.Ldexp(float64(first), int(n)-1), float64(limit)))
}

// Pause returns the delay before a retry: exponential backoff from 10 ms to 1 s, with
// jitter. The result is a random duration between half and all of the nominal delay.
func Pause(attempt int) time.Duration {
	const first, maxPause = 10 * time.Millisecond, time.Second
	d := maxPause
	if attempt < 7 {
		d = min(first<<attempt, maxPause)
	}
	return d/2 + rand.N(d/2)
}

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
