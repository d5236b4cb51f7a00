package store

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// Reads says how the replicas of a node serve reads.
type Reads struct {
	Served [wire.ReadPaths]uint64 // how many, by path
	Asked  uint64                 // how often they asked the tail of their chain; several reads share a question
	Lease  time.Duration          // for how long chains' replicas may serve reads without asking; 0: they may not
}

// reads counts them. Clean reads are the reason to have chains, so counting takes no lock.
type reads struct {
	served      [wire.ReadPaths]atomic.Uint64
	tailQueries atomic.Uint64
}

// Reads returns how the replicas have served reads since the node began.
func (s *Store) Reads() Reads {
	r := Reads{Asked: s.reads.tailQueries.Load()}
	for p := range r.Served {
		r.Served[p] = s.reads.served[p].Load()
	}
	now := s.opts.Clock.Mono()
	if l := s.lease.current(); l != nil {
		r.Lease = max(0, l.Until.Sub(now))
	}
	return r
}
