package admin

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/route/events"
)

// Member is the state of a node that belongs to a cluster. *store.Store, *stamps.Fetcher and
// *events.Surveys together implement it.
type Member interface {
	Clock() clock.Clock
	// Replicas describes all replicas on this node.
	Replicas() []*replica.Visible
	// OpenEvents calls fn with the events of a range that wait for the decision about their guards,
	// until fn returns false.
	OpenEvents(r base.RangeID, fn func(store.OpenEvent) bool) error
	// Reads says how these have served reads.
	Reads() store.Reads
	// OracleAnchor returns the last oracle time that this node saw, and when. It returns false
	// if it has seen none.
	OracleAnchor() (ms int64, at clock.Mono, ok bool)
	// FetchTimestamps fetches n timestamps from the oracle. done must not block.
	FetchTimestamps(n int, done func(first base.Timestamp, err error))
	// Readable returns nil if a read of a range succeeds through this node, wherever it is served.
	Readable(ctx context.Context, of *base.RangeDescriptor) error
	// Backlogs returns the number of pending events and the groups with the most lag, in the
	// partitions that this node leads. The last one sums up all others.
	Backlogs(ctx context.Context, maxGroups int) (pending uint64, groups []events.Backlog)
}
