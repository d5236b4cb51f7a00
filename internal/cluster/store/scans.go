package store

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// BeginScan limits the number of concurrent scans of keys or events to Limits.Scans. It waits for a
// free slot, and the caller must call end after the scan. It returns a Busy error if ctx ends or
// maxWait elapses first. The system range is exempt, so that client scans cannot block range
// lookups.
//
// A running scan pins one block per engine level, and any memtables that are flushed meanwhile. A
// block is at least as large as a value. No memory pool accounts for this, so the number of scans
// has to bound it.
func (s *Store) BeginScan(ctx context.Context, r base.RangeID, maxWait time.Duration) (end func(), err error) {
	if r == base.SystemRange {
		return func() {}, nil
	}
	if !s.scans.TryAcquire(1) {
		ctx, cancel := context.WithTimeout(ctx, maxWait)
		defer cancel()
		if s.scans.Acquire(ctx, 1) != nil {
			return nil, fault.New(fault.Busy,
				"node %d has too many concurrent scans: its memory allows %d at a time",
				s.opts.Node, s.opts.Limits.Scans).
				OnRange(r).WithRemedy("back off and retry, or give the node more memory with --memory")
		}
	}
	return func() { s.scans.Release(1) }, nil
}

// serveRead runs read on another goroutine and responds to the call with its result. A scan waits
// for a slot for at most half of the call's timeout, so that the caller receives the Busy error
// instead of timing out.
func (h handlers) serveRead(
	c *wire.Call, scans bool, done rpc.Done, read func(reserve func(bytes int) error) ([]byte, error),
) {
	h.store.opts.After(0, func() {
		if scans {
			end, err := h.store.BeginScan(context.Background(), c.Range, time.Duration(c.TimeoutMS)*time.Millisecond/2)
			if err != nil {
				done(nil, err)
				return
			}
			defer end()
		}
		call := h.store.opts.Reads.Begin()
		defer call.Leave()
		done(read(call.Hold))
	})
}
