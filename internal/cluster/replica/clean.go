package replica

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Clean says for which keys a replica may serve the newest versions at once, from its store as it
// is. A replica that took part in every write knows each entry that might be committed: it accepted
// them all, and those that it has not applied are in its suffix. Clean also remembers when the
// replica's state was surely the newest. Everyone may ask it.
type Clean struct {
	// lease returns the node's lease, and when the report was sent that it answers.
	lease   func() (sent, until clock.Mono)
	steady  clock.Steady
	suffix  atomic.Pointer[suffix]       // only the replica's worker changes it
	freshAt atomic.Int64                 // a clock.Mono: what was committed then is applied; 0: nobody has asked
	missed  atomic.Pointer[base.LogMark] // up to where a read waited in vain; nil: none did
}

// suffix is immutable; nil for a replica that must ask another one in any case.
type suffix struct {
	leaseAfter  clock.Mono // a lease counts if it answers a later report; 0: none counts
	unknownUpTo uint64     // the entries up to this index may touch any key; 0: there are none
	dirty       []dirty    // the others that are not applied, in the order of the log
}

// dirty is what an entry may change.
type dirty struct {
	index  uint64
	all    bool // anything that a read of the range finds
	writes []base.Span
}

// Allows says whether the replica may serve a read within a span now, if that may lack so many
// writes. The clock is the node's.
func (c *Clean) Allows(now func() clock.Mono, read base.Span, behind uint32) bool {
	writes, known := c.Lacks(now, read)
	return known && (writes <= behind || plant.On(plant.TailUnasked)) || behind > 0 && plant.On(plant.MissingUncounted)
}

// Lacks returns how many writes within a span might be committed and are not applied here; false if
// the replica can't tell.
func (c *Clean) Lacks(now func() clock.Mono, read base.Span) (writes uint32, known bool) {
	at := now()              // before the lease, which looks at what that found out about the clock
	sent, until := c.lease() // before the suffix: a later lease may answer for a later epoch
	s := c.suffix.Load()
	if s == nil || s.leaseAfter == 0 || sent <= s.leaseAfter || at >= until || s.unknownUpTo != 0 {
		return 0, false
	}
	for i := range s.dirty {
		d := &s.dirty[i]
		if d.all {
			return 0, false // the range may own other keys already
		}
		if slices.ContainsFunc(d.writes, read.Overlaps) {
			writes++
		}
	}
	return writes, true
}

// NewestAt notes that the replica has applied what was committed at a time: when it sent the
// question up to where it had to.
func (c *Clean) NewestAt(t clock.Mono) {
	for was := c.freshAt.Load(); was < int64(t) && !c.freshAt.CompareAndSwap(was, int64(t)); {
		was = c.freshAt.Load()
	}
}

// Missed notes that a read waited in vain until the replica had applied up to a mark.
func (c *Clean) Missed(mark base.LogMark) { c.missed.Store(&mark) }

// Behind says whether the replica still lacks entries for which a read waited in vain, so that
// another one should serve the next. That is never so of the orderer. In a later term, nobody may
// ever commit what was missing.
func (v *Visible) Behind() bool {
	if v.Clean == nil {
		return false
	}
	m := v.Clean.missed.Load()
	return m != nil && v.Applied.Index < m.Index && v.Term <= m.Term && !v.IsLeader
}

// Age returns how long ago the replica's state was surely the newest; false if nobody has asked
// yet, or if the clock can't tell.
func (c *Clean) Age(now clock.Mono) (time.Duration, bool) {
	at := clock.Mono(c.freshAt.Load())
	return now.Sub(at), at != 0 && c.steady.Since(at)
}

// Dirty returns the number of entries that the replica has accepted and not applied, and that may
// change keys.
func (c *Clean) Dirty() int {
	if s := c.suffix.Load(); s != nil {
		return len(s.dirty)
	}
	return 0
}

// accept notes entries before they are saved, because others may commit them as soon as the save
// ends. They replace all from the first one's index on.
func (c *Clean) accept(st *replication.Status, applied uint64, entries []base.Entry) {
	s := c.suffix.Load()
	switch {
	case !st.Active && s == nil: // always, if the protocol does not serve such reads
	case !st.Active:
		c.suffix.Store(nil)
	case s == nil: // what the log holds already may touch anything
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
		s.dirty = s.dirty[:n:n] // readers may hold what lies behind
	}
	for i := range entries {
		if d := touched(&entries[i]); d.all || len(d.writes) > 0 {
			s.dirty = append(s.dirty, d)
		}
	}
}

// touched returns what an entry may change.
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

// prune forgets the entries that are applied. Call it once others see their effects.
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

// AtOnce says how the replica serves a read as its store is, without asking another one; 0: it
// can't. The clock is the node's.
func (v *Visible) AtOnce(now func() clock.Mono, m *wire.ReadRequest) wire.ReadPath {
	switch {
	case m.Local:
		return wire.PathLocal
	case !m.Newest || len(m.Reads) != 1:
		return 0
	case v.Clean.Allows(now, m.Reads[0].Span, m.Behind):
		return wire.PathClean
	case m.Age > 0:
		if age, known := v.Clean.Age(now()); known && (age <= m.Age || plant.On(plant.AgeUnchecked)) {
			return wire.PathLocal
		}
	}
	return 0
}

// Asked says whom the replica asked before a read that it does not serve at once.
func (v *Visible) Asked(m *wire.ReadRequest) wire.ReadPath {
	if m.Newest && v.Commits != 0 {
		return wire.PathTail
	}
	return wire.PathLeader
}

// Explain says how the replica serves a read now, by the path that AtOnce or Asked returned. The
// caller fills in the node.
func (v *Visible) Explain(now func() clock.Mono, m *wire.ReadRequest, path wire.ReadPath) *wire.ReadInfo {
	info := &wire.ReadInfo{Path: path, Epoch: max(v.Descriptor.ConfigEpoch, v.Place.Epoch)}
	if path == wire.PathTail || path == wire.PathLeader {
		return info
	}
	known := len(m.Reads) == 1
	if known {
		info.Behind, known = v.Clean.Lacks(now, m.Reads[0].Span)
	}
	if known && info.Behind == 0 {
		return info // it is the newest state
	}
	if info.Age, known = v.Clean.Age(now()); !known {
		info.Age = -1
	}
	return info
}
