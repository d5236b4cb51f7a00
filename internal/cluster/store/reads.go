package store

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// Reads holds statistics about the reads that a node's replicas have served.
type Reads struct {
	Served [wire.ReadPaths]uint64 // number of reads by read path
	// read index requests sent to the tail of a chain; one request can serve several reads
	TailQueries uint64
	Lease       time.Duration // time until the node's lease for local chain reads expires; 0 if it has none
}

// reads holds the counters that Store.Reads reports. They are atomic because a lock would slow down
// the reads that chain replicas serve locally.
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
