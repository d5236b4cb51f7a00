package store

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// Reads holds statistics about the reads that a node's replicas have served.
type Reads struct {
	Served      [wire.ReadPaths]uint64 // number of reads by read path
	TailQueries uint64                 // read index requests sent to chain tails; several reads can share one
	Lease       time.Duration          // time left on the node's lease for chain reads; 0 if it has none
}

// reads holds the counters that Store.Reads reports. The counters are atomic so that counting adds
// no lock to a chain replica's local reads, which must stay fast.
type reads struct {
	served      [wire.ReadPaths]atomic.Uint64
	tailQueries atomic.Uint64
}

// Reads returns the read statistics since the node started.
func (s *Store) Reads() Reads {
	r := Reads{TailQueries: s.reads.tailQueries.Load()}
	for p := range r.Served {
		r.Served[p] = s.reads.served[p].Load()
	}
	now := s.opts.Clock.Mono()
	if l := s.lease.current(); l != nil {
		r.Lease = max(0, l.Until.Sub(now))
	}
	return r
}
