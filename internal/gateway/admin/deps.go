package admin

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/relay"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Member gives access to the state of a node that has joined a cluster. Its implementation combines
// *store.Store, *oracleclient.Fetcher and *events.Surveys.
type Member interface {
	Clock() clock.Clock
	// Replicas describes all replicas on this node.
	Replicas() []*replica.Visible
	// OpenEvents calls fn for each event in range r whose guard condition is waiting to be
	// evaluated. It stops when fn returns false.
	OpenEvents(r base.RangeID, fn func(store.OpenEvent) bool) error
	// LastBackup returns the record of the cluster's last successful backup, if this node knows
	// it.
	LastBackup() (last catalogue.LastBackup, known bool)
	// Level returns the cluster's feature level, and LevelKnown whether this node has learned it.
	Level() uint32
	LevelKnown() bool
	// Damaged lists the ranges whose replicas on this node have lost their state.
	Damaged() []base.RangeID
	// LastScrub returns the Unix time at which the last complete scrub began, or 0.
	LastScrub() int64
	// Stalled returns an error while the state store accepts no writes.
	Stalled() error
	// DiskHealth describes the speed of the node's disk.
	DiskHealth() allocator.DiskHealth
	// Detours lists the peers that this node reaches only through another node.
	Detours() []relay.Detour
	// DeadNodes returns the number of nodes that send no heartbeats, if this node knows it.
	DeadNodes() (n int, known bool)
	// StateBytes estimates the size of the state store's files.
	StateBytes() (uint64, error)
	// Reads returns statistics about the reads that this node's replicas have served.
	Reads() store.Reads
	// WatchStats returns statistics about the watches that this node serves.
	WatchStats() watch.Stats
	// OracleAnchor returns the most recent time that the timestamp oracle has reported to this
	// node. It also returns the local monotonic time at which that report arrived. The result `ok`
	// is false if no report has arrived yet.
	OracleAnchor() (ms int64, at clock.Mono, ok bool)
	// OracleTime returns a lower bound on the oracle's time in ms since 1970, or 0 if unknown.
	OracleTime() int64
	// FetchTimestamps fetches n timestamps from the timestamp oracle. The callback done must not
	// block.
	FetchTimestamps(n int, done func(first base.Timestamp, err error))
	// Readable tries to read from a range through this node, and returns nil on success. A replica
	// on any node may serve the read.
	Readable(ctx context.Context, of *base.RangeDescriptor) error
	// CaughtUp returns an error until each replica of this node has caught up once since the node
	// started.
	CaughtUp(ctx context.Context) error
	// Backlogs summarizes the partitions that this node leads. The result `pending` is the number
	// of events that are not due yet. The result `groups` lists the backlogs of the consumer groups
	// with the highest lag. Its last element is the total of all other groups.
	Backlogs(ctx context.Context, maxGroups int) (pending uint64, groups []events.Backlog)
}
