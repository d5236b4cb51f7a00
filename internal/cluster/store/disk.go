package store

import (
	"bytes"
	"cmp"
	"slices"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Disk applies backpressure when the node runs low on disk space. It is safe for concurrent use.
//
// Each node keeps some disk space in reserve. While free space is below that reserve, the ranges
// that this node leads reject new data. They still serve reads, deletes, acks and other commands
// that free space. Below half of the reserve, the node's follower replicas also stop accepting
// entries with new data, because a failed log write would stop the node. Both restrictions end
// automatically when space is available again.
//
// The system range is exempt: all reads depend on it, and it barely grows.
type Disk struct {
	node        base.NodeID
	observe     *observe.Listener
	cause       *fault.Error                // Options.DiskFull
	dropBackups func()                      // releases the engine snapshots of the backups in progress
	scarce      atomic.Pointer[fault.Error] // the error with which to reject writes; nil while there is enough space
	spare       atomic.Uint64               // free bytes above the reserve
	full        atomic.Bool                 // followers have stopped accepting new data
	exhausted   atomic.Bool                 // even followers that their ranges need have stopped
	crowded     atomic.Bool                 // see allocator.Capacity.Crowded
	stalled     atomic.Pointer[fault.Error] // the error with which to reject all requests; usually nil
}

// Set decides from the disk's current free space whether to reject new data and log entries.
func (d *Disk) Set(c allocator.Capacity) {
	d.spare.Store(c.DiskFree - min(c.DiskFree, c.Reserve()))
	d.crowded.Store(c.Crowded())
	d.exhausted.Store(c.DiskFree < min(c.Reserve()/8, 16<<20))
	var f *fault.Error
	if c.LowDisk() {
		f = cmp.Or(d.cause, fault.New(fault.DiskFull,
			"the disk of node %d has %d MiB left and must keep %d MiB in reserve, so it accepts no new data",
			d.node, c.DiskFree>>20, c.Reserve()>>20).
			WithRemedy("free up space on that disk or delete unneeded data; writes then resume automatically"))
	}
	full := c.LowDisk() && c.DiskFree < c.Reserve()/2
	old, wasFull := d.scarce.Swap(f), d.full.Swap(full)
	if (old == nil) != (f == nil) {
		d.observe.DiskScarce(observe.Space{Scarce: f != nil, Free: c.DiskFree, Reserve: c.Reserve()})
	}
	// The engine snapshots of backups pin disk space, so release them when free space drops below a
	// threshold. Release them only at that moment, so that a node that stays low on space can still
	// be backed up.
	if old == nil && f != nil || full && !wasFull {
		d.dropBackups()
	}
}

// Scarce returns an error if there is too little disk space to accept new data for range r.
func (d *Disk) Scarce(r base.RangeID) error {
	if f := d.scarce.Load(); f != nil && r != base.SystemRange {
		return f
	}
	return nil
}

// Full reports whether a local follower of range r has stopped accepting entries for lack of disk
// space. Reads should then go to the leader.
func (d *Disk) Full(r base.RangeID) bool { return d.full.Load() && r != base.SystemRange }

// neededLowDisk returns a node that is low on disk space, and without which range r cannot commit.
// It returns 0 if there is none.
func (s *Store) neededLowDisk(r base.RangeID) (node base.NodeID) {
	peers := s.learned.Load()
	if peers == nil || len(peers.LowDisk) == 0 || r == base.SystemRange {
		return 0
	}
	v := s.Replica(r)
	if v == nil {
		return 0
	}
	gone := make(map[base.ReplicaID]bool)
	for _, member := range v.Descriptor.Replicas {
		low := slices.Contains(peers.LowDisk, member.Node)
		if member.Node == s.Node() && s.disk.Scarce(r) == nil {
			low = false // Placement's report is older than this node's own measurement.
		}
		gone[member.Replica] = low || s.Silent(member.Node)
		if low {
			node = member.Node
		}
	}
	if v.Descriptor.Commits(gone) {
		return 0
	}
	return node
}

// noRoom returns an error if range r cannot store new data, on this node or on a quorum.
func (s *Store) noRoom(r base.RangeID) error {
	if err := s.disk.Scarce(r); err != nil {
		return err
	}
	if node := s.neededLowDisk(r); node != 0 {
		return fault.New(fault.DiskFull,
			"range %d needs node %d to store new data, but its disk is nearly full", r, node).
			WithRemedy("free up space on that disk or delete unneeded data; writes then resume automatically")
	}
	return nil
}

// refuses reports whether a follower must drop a message for lack of disk space. If its range needs
// it, the leader has stopped accepting new data. The follower then takes what is already in the
// log, as long as it can, because deletions would wait behind those entries.
func (s *Store) refuses(m *replication.Message) bool {
	return s.disk.Full(m.Range) && (s.disk.exhausted.Load() || s.neededLowDisk(m.Range) == 0) &&
		slices.ContainsFunc(m.Entries, func(e base.Entry) bool {
			return e.Type == base.EntryCommand && command.Grows(e.Data)
		})
}

// SetStalled makes the store reject all requests with the given error, unless it is nil. They would
// otherwise wait for workers that are blocked in a write.
func (d *Disk) SetStalled(err *fault.Error) { d.stalled.Store(err) }

// Stalled returns the error that Disk.SetStalled has set, or nil.
func (s *Store) Stalled() error {
	if f := s.disk.stalled.Load(); f != nil {
		return f
	}
	return nil
}

// reclaim frees the space of a deleted span now if the disk is crowded. The engine would do so only
// when later writes cause compactions, and a full disk accepts none. A compaction rewrites the
// neighbouring data too, so it must free at least a thousandth of the spare space.
func (s *Store) reclaim(span base.Span) {
	if !s.disk.crowded.Load() || bytes.Equal(span.Start, span.End) {
		return
	}
	s.CompactDeleted(span)
}

// CompactDeleted frees the space of a deleted span in the background.
func (s *Store) CompactDeleted(span base.Span) {
	s.flusher.flush(func() {
		s.opts.After(0, func() {
			for _, f := range keys.SpanFamilies {
				lower, upper := keys.FamilySpan(f, span)
				if n, err := s.opts.Engine.DiskUsage(lower, upper); err == nil && n > s.disk.spare.Load()/1000 {
					_ = s.opts.Engine.Compact(lower, upper) // the engine reports a failure itself
				}
			}
		})
	})
}
