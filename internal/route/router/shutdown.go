package router

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// shutdown holds the deadline by which a stopping node abandons its requests.
type shutdown struct {
	clock clock.Clock
	at    atomic.Int64 // a clock.Mono; 0 unless the node is shutting down
}

// EndWithin announces that the node will stop after the duration d. New requests time out by then
// at the latest, and their clients retry on another node. Without this limit, a request to a range
// without a leader would delay the shutdown.
func (e *shutdown) EndWithin(d time.Duration) { e.at.Store(int64(e.clock.Mono().Add(d))) }

// Stopping reports whether the node is shutting down.
func (e *shutdown) Stopping() bool { return e.at.Load() != 0 }

// timeout shortens d so that it ends no later than the shutdown deadline.
func (e *shutdown) timeout(d time.Duration) time.Duration {
	if !e.Stopping() {
		return d
	}
	return min(d, clock.Mono(e.at.Load()).Sub(e.clock.Coarse()))
}
