package node

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Development holds the options of a node whose time can jump, and whose stores are in memory. Such
// a node must be the only one in its cluster.
type Development struct {
	Start time.Time // the cluster's first time; zero means the machine's time
	// StoreLimit is the size of the stores at which the node rejects new data, and StoreBytes
	// returns their current size.
	StoreLimit int64
	StoreBytes func() int64
	// Register adds services to one of the node's servers. It must set the registrar's rules.
	Register func(auth.Registrar, Time)
}

// fullError returns the error for stores at their limit, or nil if d is nil.
func (d *Development) fullError() *fault.Error {
	if d == nil {
		return nil
	}
	return fault.New(fault.DiskFull, "the development node's stores have reached %d MiB, which is half of its memory",
		d.StoreLimit>>20).WithRemedy("delete data, or restart the node with more --memory")
}

// disk returns the size and the free space of the node's storage.
func (n *Node) disk() (size, free uint64) {
	if n.opts.diskSpace != nil {
		return n.opts.diskSpace()
	}
	d := n.opts.Development
	if d == nil {
		c := n.stores.space()
		return c.DiskTotal, c.DiskFree
	}
	// The node rejects new data when only the reserve is free, so the reserve comes on top.
	limit := allocator.Capacity{DiskTotal: uint64(d.StoreLimit)}
	return limit.DiskTotal, min(limit.DiskTotal, uint64(max(0, d.StoreLimit+int64(limit.Reserve())-d.StoreBytes())))
}

// Time reads and moves the time of a development node's cluster, in milliseconds since 1970.
type Time struct{ m *member }

// Now returns the oracle's time.
func (t Time) Now(ctx context.Context) (int64, error) {
	now, err := t.m.router.FreshTimestamp(ctx)
	return now.Millis(), err
}

// Jump moves the time forward to `ms`, unless it is already there, and returns what store.Jump
// returns. Calls must not overlap.
func (t Time) Jump(ctx context.Context, ms int64) (replica.Upcoming, error) {
	if ms > t.m.clock.WallMS() {
		t.m.clock.setWall(ms)
	}
	return t.m.store.Jump(ctx, ms)
}

// Current reports whether the cluster has enabled all features, which takes a moment after it
// forms.
func (t Time) Current() bool { return t.m.store.Level() == command.Level }
