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
// queries). A replica can serve the newest version of a clean key from its local store, without
// contacting another node.
//
// In a chain, an entry can commit only after every replica has accepted it. Each replica therefore
// knows all entries that might be committed. The entries that it has accepted but not applied are
// called its suffix. Keys that these entries write are dirty, and all other keys are clean.
//
// Clean also records when the replica was last known to be up to date, for bounded-staleness reads.
// It is safe for concurrent use.
type Clean struct {
	// lease returns the node's current lease as two times. The first is when the node sent the
	// heartbeat whose response granted the lease. The second is when the lease expires.
	lease  func() (sent, until clock.Mono)
	steady clock.Steady
	suffix atomic.Pointer[suffix] // written only by the replica's worker
	// freshAt is the latest time, as a clock.Mono, at which the replica is known to have been up to
	// date. The replica has applied everything that was committed by then. freshAt is 0 until the
	// first read index request completes.
	freshAt atomic.Int64
	// missed is the log position that the most recent timed-out read was waiting for. It is nil if
	// no read has timed out.
	missed atomic.Pointer[base.LogMark]
}

// suffix describes the end of a replica's log: the entries that the replica has accepted but not
// applied. It is immutable. The suffix is nil if the replica is not allowed to serve reads of clean
// keys (see Clean).
type suffix struct {
	// leaseAfter restricts which leases are usable. A lease is usable only if it was granted for a
	// heartbeat sent after this time. If leaseAfter is 0, no lease is usable.
	leaseAfter clock.Mono
	// unknownUpTo is the index of the last unapplied entry whose write set is unknown, or 0 if
	// there is no such entry. Such entries must be assumed to write every key.
	unknownUpTo uint64
	// dirty holds the write sets of the unapplied entries after unknownUpTo, in log order.
	dirty []dirty
}

// dirty is the write set of one log entry.
type dirty struct {
	index  uint64
	all    bool // the entry may affect any read of the range
	writes []base.Span
}

// Allows reports whether the replica may currently serve a read of a span from its local store. The
// argument `behind` is the number of recent writes that the read is allowed to miss. The argument
// `now` is a function that reads the node's clock.
func (c *Clean) Allows(now func() clock.Mono, read base.Span, behind uint32) bool {
	writes, known := c.MissingWrites(now, read)
	return known && writes <= behind
}

// MissingWrites returns the number of writes to a span that might be committed but that this
// replica has not applied. The result `known` is false if the replica cannot determine that number,
// for example because the node has no valid lease.
func (c *Clean) MissingWrites(now func() clock.Mono, read base.Span) (writes uint32, known bool) {
	// Read the clock before the lease: reading the clock detects pauses, which invalidate the
	// lease.
	at := now()
	// Load the lease before the list of unapplied entries. If the list were loaded first, the chain
	// could be reconfigured between the two loads. A lease for the new configuration would then be
	// paired with an outdated list.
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

// MarkFresh records that the replica has applied everything that was committed at time t. The
// caller passes the time at which it sent the read index request.
func (c *Clean) MarkFresh(t clock.Mono) {
	for was := c.freshAt.Load(); was < int64(t) && !c.freshAt.CompareAndSwap(was, int64(t)); {
		was = c.freshAt.Load()
	}
}

// Missed records that a read timed out while waiting for the replica to apply its log up to the
// given position.
func (c *Clean) Missed(mark base.LogMark) { c.missed.Store(&mark) }

// Behind reports whether the replica still lacks the entries that an earlier read timed out waiting
// for. If so, another replica should serve the next read. Behind is always false on the leader. It
// is also false once the term has advanced, because the missing entries may then never commit.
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

// accept marks the keys of newly accepted entries as dirty. It must run before the entries are
// written to the log, because other replicas may commit the entries as soon as that write
// completes. The new entries replace any tracked entries at or above entries[0].Index, just as they
// do in the log.
func (c *Clean) accept(st *replication.Status, applied uint64, entries []base.Entry) {
	s := c.suffix.Load()
	switch {
	case !st.Active && s == nil: // nothing to track; Raft replicas always take this branch
	case !st.Active:
		c.suffix.Store(nil)
	case s == nil: // tracking starts now, so the write sets of the entries already in the log are unknown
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
		s.dirty = s.dirty[:n:n] // force the next append to copy: readers may still use the removed entries
	}
	for i := range entries {
		if d := touched(&entries[i]); d.all || len(d.writes) > 0 {
			s.dirty = append(s.dirty, d)
		}
	}
}

// touched returns the write set of an entry.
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

// prune forgets the write sets of the entries that have been applied. Call it only after the
// effects of those entries are visible to readers.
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

// LocalPath returns the read path by which the replica can serve a read from its local store,
// without contacting another replica. It returns 0 if there is no such path. The argument `now` is
// a function that reads the node's clock.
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

// ReadIndexPath returns the read path of a read that needs a read index. The path names the source
// of the read index: the chain's tail or the leader.
func (v *Visible) ReadIndexPath(m *wire.ReadRequest) wire.ReadPath {
	if m.Newest && v.CommitNode != 0 {
		return wire.PathTail
	}
	return wire.PathLeader
}

// Explain describes how the replica serves a read and how stale the result may be. The argument
// path is the result of LocalPath or ReadIndexPath. The caller must set the Node field of the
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
