package router

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// shutdown is when a node that stops gives up its requests.
type shutdown struct {
	clock clock.Clock
	at    atomic.Int64 // clock.Mono; 0: the node does not stop
}

// EndWithin ends all requests that begin from now on within so much time, because the node stops
// then. A range may have no orderer any more, if other nodes stop too. Clients try again elsewhere.
func (e *shutdown) EndWithin(d time.Duration) { e.at.Store(int64(e.clock.Mono().Add(d))) }

// stopping says whether the node stops.
func (e *shutdown) stopping() bool { return e.at.Load() != 0 }

// timeout shortens a timeout if the node stops earlier.
func (e *shutdown) timeout(d time.Duration) time.Duration {
	if !e.stopping() {
		return d
	}
	return min(d, clock.Mono(e.at.Load()).Sub(e.clock.Coarse()))
}
