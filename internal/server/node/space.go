package node

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

const (
	maxBallastBytes = 64 << 20
	// ballastRetryDelay is the time between two attempts to create the ballast file.
	ballastRetryDelay = 10 * time.Second
	// maxStall is how long the state store may delay writes before the node rejects requests.
	// Shorter stalls are ordinary backpressure.
	maxStall = 3 * time.Second
)

// space returns the size and the free space of the data directory's disk. The ballast counts as
// free: it is a part of the node's reserve that other programs cannot take.
func (s *stores) space() (c allocator.Capacity) {
	c.DiskTotal, c.DiskFree = s.disk()
	c.DiskFree = min(c.DiskTotal, c.DiskFree+s.dir.Ballast())
	return c
}

// keepBallast creates the ballast file whenever it is missing and the disk has room again, until
// ctx is done.
func (s *stores) keepBallast(ctx context.Context) {
	warned := false
	every(ctx, ballastRetryDelay, func() {
		c := s.space()
		size := min(maxBallastBytes, c.Reserve()/2)
		if s.dir.Ballast() > 0 || c.DiskFree < size*3/2 {
			return
		}
		if err := s.dir.CreateBallast(size); err != nil && !warned {
			warned = true
			s.logger.Warn("this node may be unable to delete data on a full disk", "err", err)
		}
	})
}

// releaseBallast gives up the ballast. A node does that only when a write has failed or is about
// to, because whatever is filling the disk would take the space too.
func (s *stores) releaseBallast() {
	if s.dir.ReleaseBallast() {
		s.logger.Warn("the disk is full, so the node has deleted its ballast file",
			"remedy", "free up space on the disk, or delete a topic or keyspace")
	}
}

// noteStall records that the state store has begun or ceased to delay writes.
func (s *stores) noteStall(stalled bool) {
	if now := time.Now(); stalled {
		s.stalledSince.CompareAndSwap(nil, &now)
	} else {
		s.stalledSince.Store(nil)
	}
}

// stall returns the error with which to reject requests if the state store is stalled, or nil.
func (m *member) stall(c allocator.Capacity) *fault.Error {
	since := m.node.stores.stalledSince.Load()
	switch {
	case since == nil || time.Since(*since) < maxStall:
		return nil
	case c.LowDisk():
		return fault.New(fault.DiskFull, "the store of node %d is stalled, because its disk is full", m.store.Node()).
			WithRemedy(store.FullDiskRemedy)
	}
	return fault.New(fault.Busy, "the store of node %d is stalled, because its disk is too slow", m.store.Node()).
		WithRemedy(store.SlowDiskRemedy)
}

// watchDisk reports the state of the disk to the store until ctx is done. It polls often enough
// that writes cannot use up the reserved disk space between two polls.
func (h *heartbeats) watchDisk(ctx context.Context) {
	const fastestWrites = 4 << 30 // bytes per second
	for ctx.Err() == nil {
		c, pause := h.capacity(), time.Second
		h.store.Disk().Set(c)
		h.store.Disk().SetStalled(h.stall(c))
		h.store.WatchDisk()
		if c.DiskFree < c.Reserve()+fastestWrites || h.node.stores.stalledSince.Load() != nil {
			pause /= 10
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
	}
}
