package replica

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Clean tracks which keys are clean, in the sense of CRAQ (chain replication with apportioned
// queries). A key is dirty if the replica has accepted a log entry that writes the key, but has not
// applied that entry yet. All other keys are clean. The unapplied entries are called the suffix.
//
// A replica can serve the newest version of a clean key from its local store, without contacting
// another node. This is safe because a chain commits an entry only after every replica on its write
// path has accepted it. Each of those replicas therefore knows all entries that might be committed.
//
// For bounded-staleness reads, Clean also records when the replica was last known to be up to date.
// Clean is safe for concurrent use.
type Clean struct {
	// lease returns two times that describe the node's current lease. The result `sent` is when the
	// node requested the lease in a heartbeat. The result `until` is when the lease expires.
	lease  func() (sent, until clock.Mono)
	steady clock.Steady
	suffix atomic.Pointer[suffix] // written only by the replica's worker
	// freshAt is the most recent time, as a clock.Mono, at which the replica is known to have been
	// up to date. That is, the replica has applied every entry that was committed by then. freshAt
	// is 0 until the first read index request completes.
	freshAt atomic.Int64
	// missed is the log position that a read was waiting for when it timed out. It is nil if no
	// read has timed out, and holds the most recent position otherwise.
	missed atomic.Pointer[base.LogMark]
}

// suffix describes the log entries that a replica has accepted but not yet applied. A suffix is
// immutable. A replica has a nil suffix while it is not allowed to serve local reads of clean keys
// (see Clean).
type suffix struct {
	// leaseAfter marks older leases as unusable. The replica can use a lease only if the node
	// requested it, in a heartbeat, after this time. If leaseAfter is 0, no lease is usable.
	leaseAfter clock.Mono
	// unknownUpTo is the highest index of an unapplied entry whose written keys are unknown, or 0
	// if there is none. Readers must assume that such an entry writes every key.
	unknownUpTo uint64
	// dirty lists the keys that each unapplied entry writes, in log order. It includes only entries
	// whose index is above unknownUpTo.
	dirty []dirty
}

// dirty describes the keys that one log entry writes.
type dirty struct {
	index  uint64
	all    bool // the entry may affect any read of the range
	writes []base.Span
}

// Allows reports whether the replica can safely read a span from its local store now. The read is
// allowed to miss at most `behind` recent writes. The function `now` reads the node's clock.
func (c *Clean) Allows(now func() clock.Mono, read base.Span, behind uint32) bool {
	writes, known := c.MissingWrites(now, read)
	return known && writes <= behind
}

// MissingWrites counts the writes to a span that this replica has not applied, but that may already
// be committed. The second result is false if the replica cannot know the count, for example
// because the node has no valid lease.
func (c *Clean) MissingWrites(now func() clock.Mono, read base.Span) (writes uint32, known bool) {
	// Read the clock before loading the lease. Reading the clock is what detects that the machine
	// was paused, and such a pause invalidates the lease.
	at := now()
	// Load the lease before the list of unapplied entries. In the opposite order, the chain could
	// be reconfigured between the two loads. This function would then combine the new
	// configuration's lease with an outdated list.
	sent, until := c.lease()
	s := c.suffix.Load()
	if s == nil || s.leaseAfter == 0 || sent <= s.leaseAfter || at >= until || s.unknownUpTo != 0 {
		return 0, false
	}
	for i := range s.dirty {
		d := &s.dirty[i]
		if d.all {
			return 0, false // this unapplied entry may affect any read, for example by changing the range's span
		}
		if slices.ContainsFunc(d.writes, read.Overlaps) {
			writes++
		}
	}
	return writes, true
}

// MarkFresh records that the replica has applied every entry that was committed by time t. The
// caller passes the time at which it sent its read index request.
func (c *Clean) MarkFresh(t clock.Mono) {
	for was := c.freshAt.Load(); was < int64(t) && !c.freshAt.CompareAndSwap(was, int64(t)); {
		was = c.freshAt.Load()
	}
}

// Missed records that a read timed out because the replica had not applied its log up to the
// position `mark`.
func (c *Clean) Missed(mark base.LogMark) { c.missed.Store(&mark) }

// Behind reports whether an earlier read timed out waiting for log entries that the replica still
// lacks. If so, another replica should serve the next read. Behind is always false on the leader.
// It is also false after a term change, because the missing entries might then never commit.
func (v *Visible) Behind() bool {
	if v.Clean == nil {
		return false
	}
	m := v.Clean.missed.Load()
	return m != nil && v.Applied.Index < m.Index && v.Term <= m.Term && !v.IsLeader
}

// Age returns how long ago the replica was last known to be up to date. It returns false if no read
// index request has completed yet, or if the clock is unreliable because the node was paused.
func (c *Clean) Age(now clock.Mono) (time.Duration, bool) {
	at := clock.Mono(c.freshAt.Load())
	return now.Sub(at), at != 0 && c.steady.Since(at)
}

// Dirty returns the number of unapplied log entries on this replica that may change keys.
func (c *Clean) Dirty() int {
	if s := c.suffix.Load(); s != nil {
		return len(s.dirty)
	}
	return 0
}

// accept marks the keys that new log entries write as dirty. Call it before writing the entries to
// the log, because other replicas can commit them as soon as that write completes. As in the log,
// the new entries replace any entries at or above entries[0].Index.
func (c *Clean) accept(st *replication.Status, applied uint64, entries []base.Entry) {
	s := c.suffix.Load()
	switch {
	case !st.Active && s == nil: // nothing to track; Raft replicas always take this branch
	case !st.Active:
		c.suffix.Store(nil)
	case s == nil: // tracking starts now, so it is unknown which keys the existing entries write
		next := suffix{leaseAfter: st.LeaseAfter, unknownUpTo: st.LastIndex}
		if len(entries) > 0 {
			next.unknownUpTo = max(next.unknownUpTo, entries[len(entries)-1].Index)
		}
		if next.unknownUpTo <= applied {
			next.unknownUpTo = 0
		}
		c.suffix.Store(&next)
	case len(entries) > 0 || s.leaseAfter != st.LeaseAfter:
		next := *s
		next.leaseAfter = st.LeaseAfter
		next.add(entries)
		c.suffix.Store(&next)
	}
}

func (s *suffix) add(entries []base.Entry) {
	if len(entries) == 0 {
		return
	}
	from, n := entries[0].Index, len(s.dirty)
	s.unknownUpTo = min(s.unknownUpTo, from-1)
	for n > 0 && s.dirty[n-1].index >= from {
		n--
	}
	if n < len(s.dirty) {
		// make the next append copy the slice, because readers may still use the removed entries
		s.dirty = s.dirty[:n:n]
	}
	for i := range entries {
		if d := touched(&entries[i]); d.all || len(d.writes) > 0 {
			s.dirty = append(s.dirty, d)
		}
	}
}

// touched returns the keys that a log entry writes.
func touched(e *base.Entry) dirty {
	d := dirty{index: e.Index}
	switch e.Type {
	case base.EntryNoop, base.EntryConfiguration:
	case base.EntryCommand:
		d.writes, d.all = command.Changes(e.Data)
	default:
		d.all = true
	}
	return d
}

// prune stops tracking the keys written by entries that have been applied. Call it only after
// readers can see the effects of those entries.
func (c *Clean) prune(applied uint64) {
	s := c.suffix.Load()
	if s == nil || s.unknownUpTo == 0 && (len(s.dirty) == 0 || s.dirty[0].index > applied) {
		return
	}
	next := *s
	if next.unknownUpTo <= applied {
		next.unknownUpTo = 0
	}
	n := 0
	for n < len(next.dirty) && next.dirty[n].index <= applied {
		n++
	}
	next.dirty = next.dirty[n:]
	c.suffix.Store(&next)
}

// LocalPath checks whether the replica can serve a read from its local store, without contacting
// another replica. It returns the read path (the method of serving the read) that allows this, or 0
// if none does. The function `now` reads the node's clock.
func (v *Visible) LocalPath(now func() clock.Mono, m *wire.ReadRequest) wire.ReadPath {
	switch {
	case m.Local:
		return wire.PathLocal
	case !m.Newest || len(m.Reads) != 1:
		return 0
	case v.Clean.Allows(now, m.Reads[0].Span, m.Behind):
		return wire.PathClean
	case m.Age > 0:
		if age, known := v.Clean.Age(now()); known && age <= m.Age {
			return wire.PathLocal
		}
	}
	return 0
}

// ReadIndexPath says where a read must get its read index: from the chain's tail (PathTail) or from
// the leader (PathLeader).
func (v *Visible) ReadIndexPath(m *wire.ReadRequest) wire.ReadPath {
	if m.Newest && v.CommitNode != 0 {
		return wire.PathTail
	}
	return wire.PathLeader
}

// Explain describes how the replica serves a read, and how stale the result can be. The argument
// `path` is the result of LocalPath or ReadIndexPath. The caller must set the Node field of the
// result.
func (v *Visible) Explain(now func() clock.Mono, m *wire.ReadRequest, path wire.ReadPath) *wire.ReadInfo {
	info := &wire.ReadInfo{Path: path, Epoch: max(v.Descriptor.ConfigEpoch, v.Place.Epoch)}
	if path == wire.PathTail || path == wire.PathLeader {
		return info
	}
	known := len(m.Reads) == 1
	if known {
		info.Behind, known = v.Clean.MissingWrites(now, m.Reads[0].Span)
	}
	if known && info.Behind == 0 {
		return info // the read is not stale
	}
	if info.Age, known = v.Clean.Age(now()); !known {
		info.Age = -1
	}
	return info
}
