package admin

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/route/events"
)

// Member gives access to the state of a node that has joined a cluster. Its implementation combines
// *store.Store, *oracleclient.Fetcher and *events.Surveys.
type Member interface {
	Clock() clock.Clock
	// Replicas describes all replicas on this node.
	Replicas() []*replica.Visible
	// OpenEvents calls fn for each event in range r that is waiting for its guard (a condition on
	// keys) to be evaluated. It stops when fn returns false.
	OpenEvents(r base.RangeID, fn func(store.OpenEvent) bool) error
	// Reads returns statistics about the reads that this node's replicas have served.
	Reads() store.Reads
	// OracleAnchor returns the last time reading that this node received from the timestamp oracle,
	// and the local monotonic time of its receipt. The last result is false if the node has not
	// received a reading yet.
	OracleAnchor() (ms int64, at clock.Mono, ok bool)
	// FetchTimestamps fetches n timestamps from the timestamp oracle. The callback done must not
	// block.
	FetchTimestamps(n int, done func(first base.Timestamp, err error))
	// Readable tries to read from a range through this node, and returns nil on success. A replica
	// on any node may serve the read.
	Readable(ctx context.Context, of *base.RangeDescriptor) error
	// Backlogs reports on the partitions that this node leads. It returns the number of events that
	// are not due yet, and the backlogs of the consumer groups with the highest lag. The last
	// element of the list is the sum of all remaining groups.
	Backlogs(ctx context.Context, maxGroups int) (pending uint64, groups []events.Backlog)
}
