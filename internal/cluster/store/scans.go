package store

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// BeginScan waits until fewer than Limits.Scans reads of many keys or events run. The caller calls
// end when it has read. The error is Busy if ctx or patience ends first. The system range does not
// wait: a cluster must find its ranges whatever clients read.
//
// While a scan runs, the engine holds a block of each of its levels for it, and the memtables that
// are flushed meanwhile. A block is at least as large as a value. No share counts that memory, so
// the number of scans bounds it.
func (s *Store) BeginScan(ctx context.Context, r base.RangeID, maxWait time.Duration) (end func(), err error) {
	if r == base.SystemRange {
		return func() {}, nil
	}
	if !s.scans.TryAcquire(1) {
		ctx, cancel := context.WithTimeout(ctx, maxWait)
		defer cancel()
		if s.scans.Acquire(ctx, 1) != nil {
			return nil, fault.New(fault.Busy,
				"node %d gets more scans than it can answer: its memory allows %d at a time",
				s.opts.Node, s.opts.Limits.Scans).
				OnRange(r).WithRemedy("back off and try again, or give the node more memory with --memory")
		}
	}
	return func() { s.scans.Release(1) }, nil
}

// serveRead answers another node's call with what read returns. It leaves the caller's goroutine.
// A read that scans waits for at most half of the call's time, so that the other node hears why it
// failed.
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
