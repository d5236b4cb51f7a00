package txn

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Ranges lets a node read from and write to ranges while the node evaluates a transaction. The
// simulator supplies its own implementation.
type Ranges interface {
	// Range executes reads at the timestamp `at`, or at a fresh timestamp if `at` is 0. It returns
	// the timestamp that it used.
	Range(ctx context.Context, reads []mvcc.Op, at base.Timestamp) ([]mvcc.RangeResult, base.Timestamp, error)
	// Keyspaces returns all existing keyspaces.
	Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error)
	// Commit atomically commits writes of keys and operations on events, and returns the commit
	// timestamp.
	Commit(ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item) (base.Timestamp, error)
	// ChangeLease applies an operation to a key lease.
	ChangeLease(ctx context.Context, op lease.Op) (lease.Result, error)
	// ReadLeases reads key leases of one range.
	ReadLeases(ctx context.Context, req wire.KeyLeasesRequest) (wire.KeyLeases, error)
	// Reserve blocks until the spans are reserved, so that other transactions cannot write them.
	Reserve(ctx context.Context, reservation *Reservation) error
	// Pause waits before the next evaluation. It returns false if ctx ends first.
	Pause(ctx context.Context, d time.Duration) bool
}

// nodeRanges implements Ranges with this node's router.
type nodeRanges struct{ *Transactions }

// Range implements Ranges.
func (h nodeRanges) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	return h.router.Range(ctx, reads, at, false)
}

// Keyspaces implements Ranges.
func (h nodeRanges) Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error) {
	return h.router.Keyspaces(ctx)
}

// ChangeLease implements Ranges.
func (h nodeRanges) ChangeLease(ctx context.Context, op lease.Op) (lease.Result, error) {
	res, _, err := h.router.ChangeLease(ctx, base.RequestID{}, op)
	return res, err
}

// ReadLeases implements Ranges.
func (h nodeRanges) ReadLeases(ctx context.Context, req wire.KeyLeasesRequest) (wire.KeyLeases, error) {
	return h.router.ReadLeases(ctx, req)
}

// Pause implements Ranges.
func (h nodeRanges) Pause(ctx context.Context, d time.Duration) bool {
	over := make(chan struct{})
	timer := h.run.AfterFunc(d/4+h.run.Random(d), func() { close(over) })
	defer timer.Stop()
	select {
	case <-over:
		return true
	case <-ctx.Done():
		return false
	}
}
