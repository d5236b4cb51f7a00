package store

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// BeginScan waits for a scan slot, which limits concurrent scans of keys or events to Limits.Scans.
// The caller must call the returned function after the scan. BeginScan returns a Busy error if ctx
// ends or maxWait elapses before a slot is free. The system range is exempt, so that client scans
// cannot block range lookups.
//
// The limit bounds the memory that scans use inside the storage engine, which no memory pool
// accounts for. A running scan pins one block per LSM level, and a block is at least as large as a
// value. The scan also pins any memtables that are flushed while it runs.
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

// serveRead runs the callback `read` on another goroutine, and sends its result as the response to
// call c. A scan must first wait for a slot (see BeginScan). It waits for at most half of the
// call's timeout, so that the caller receives a Busy error instead of timing out.
func (h handlers) serveRead(
	c *wire.Call, scans bool, done rpc.Done, read func(memory *admission.Call) ([]byte, error),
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
		done(read(call))
	})
}
