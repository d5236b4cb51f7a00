package store

import (
	"slices"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Lease allows a node's chain replicas to serve reads without contacting other nodes (C4). The
// placement service grants the lease in its response to a heartbeat. The service does not remove a
// replica from its chain while that replica could still serve reads under the lease.
type Lease struct {
	Sent   clock.Mono // when the node sent the heartbeat
	Until  clock.Mono
	Except []base.RangeID // ranges that the lease does not cover
}

// nodeLease holds the node's most recent Lease.
type nodeLease struct {
	last   atomic.Pointer[Lease]
	steady clock.Steady
}

// current returns the most recent lease, even if it has expired. It returns nil if there is no
// lease, or if the process has been suspended since the lease began.
//
// The caller must read the clock first, because a suspension is detected only when the clock is
// read.
func (l *nodeLease) current() *Lease {
	if last := l.last.Load(); last != nil && l.steady.Since(last.Sent) {
		return last
	}
	return nil
}

// This method returns a function that reports the start and the expiry of the node's lease for
// range r. The function returns zeros if the node has no lease for that range. See
// replication.Start.
func (l *nodeLease) of(r base.RangeID) func() (sent, until clock.Mono) {
	return func() (sent, until clock.Mono) {
		if last := l.current(); last != nil && !slices.Contains(last.Except, r) {
			return last.Sent, last.Until
		}
		return 0, 0
	}
}
