// Package backoff computes the delays of an exponential backoff, without jitter. The delays start
// at `first`, and double up to `limit`.
package backoff

import "time"

// Next returns the delay that follows the previous one, which is 0 before the first failure.
func Next(previous, first, limit time.Duration) time.Duration {
	if previous > limit/2 { // Doubling could overflow.
		return limit
	}
	return min(max(2*previous, first), limit)
}

// Nth returns the delay after n earlier delays, for a caller that counts its failures.
func Nth(n int, first, limit time.Duration) time.Duration {
	if first > limit>>n {
		return limit
	}
	return first << n
}
