package admin

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/route/events"
)

// Member gives access to the state of a node that has joined a cluster. It is implemented by
// *store.Store, *oracleclient.Fetcher and *events.Surveys together.
type Member interface {
	Clock() clock.Clock
	// Replicas describes all replicas on this node.
	Replicas() []*replica.Visible
	// OpenEvents calls fn for each event in a range whose guard has not been evaluated yet, until
	// fn returns false.
	OpenEvents(r base.RangeID, fn func(store.OpenEvent) bool) error
	// Reads returns statistics about the reads that this node's replicas have served.
	Reads() store.Reads
	// OracleAnchor returns the last oracle time that this node received, and the monotonic time at
	// which it did. ok is false if it has received none.
	OracleAnchor() (ms int64, at clock.Mono, ok bool)
	// FetchTimestamps fetches n timestamps from the oracle. done must not block.
	FetchTimestamps(n int, done func(first base.Timestamp, err error))
	// Readable returns nil if a read of the range through this node succeeds, whichever replica
	// serves it.
	Readable(ctx context.Context, of *base.RangeDescriptor) error
	// Backlogs returns the number of pending events and the consumer groups with the highest lag,
	// in the partitions that this node leads. The last element aggregates all remaining groups.
	Backlogs(ctx context.Context, maxGroups int) (pending uint64, groups []events.Backlog)
}
