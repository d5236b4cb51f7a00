package store

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// movingFor is how long an acknowledgement shows that the entries for its node are moving. A leader
// whose entries stall loses its range after this time and an election timeout.
const movingFor = 2 * time.Second

// flow implements replication.Flow for all replicas of a node. It is safe for concurrent use.
type flow struct {
	acks sync.Map // of *atomic.Int64, by base.NodeID: when that node last acknowledged entries
}

// flowOf returns the Flow of a range, or nil for the system range, whose entries take the control
// connections.
func (s *Store) flowOf(r base.RangeID) replication.Flow {
	if r == base.SystemRange {
		return nil
	}
	return &s.flow
}

// NoteAck implements replication.Flow.
func (f *flow) NoteAck(from base.NodeID, now clock.Mono) {
	last, ok := f.acks.Load(from)
	if !ok {
		last, _ = f.acks.LoadOrStore(from, new(atomic.Int64))
	}
	last.(*atomic.Int64).Store(int64(now))
}

// Moving implements replication.Flow.
func (f *flow) Moving(to base.NodeID, now clock.Mono) bool {
	last, ok := f.acks.Load(to)
	return ok && now.Sub(clock.Mono(last.(*atomic.Int64).Load())) < movingFor
}
