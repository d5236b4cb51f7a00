package store

import (
	"slices"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Lease lets the replicas of chains on a node serve reads without asking others. Placement grants
// it in its answer to a report of the node, and puts nobody out of a chain while it lasts.
type Lease struct {
	Sent   clock.Mono // when the node sent the report
	Until  clock.Mono
	Except []base.RangeID // which it does not cover
}

// lease is the last one that the node got.
type lease struct {
	last   atomic.Pointer[Lease]
	steady clock.Steady
}

// current returns the lease; nil if there is none, or if the clock did not go on since it began.
// Read the clock before.
func (l *lease) current() *Lease {
	if last := l.last.Load(); last != nil && l.steady.Since(last.Sent) {
		return last
	}
	return nil
}

// of returns the lease as far as it covers a range, for effect.Start.
func (l *lease) of(r base.RangeID) func() (sent, until clock.Mono) {
	return func() (sent, until clock.Mono) {
		if last := l.current(); last != nil && !slices.Contains(last.Except, r) {
			return last.Sent, last.Until
		}
		return 0, 0
	}
}
