package store

import (
	"cmp"
	"maps"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Collect configures MVCC garbage collection. The zero value selects the defaults; the simulator
// uses shorter intervals.
type Collect struct {
	Interval        time.Duration // how often a round over all ranges starts; default 10 s
	MinBytes        int64         // bytes of old versions below which a range is skipped; default 1 MiB
	VersionsPerStep int           // number of versions that one step examines; default 1024
	// PieceBytes is how many bytes the collector scans in a range between two compactions. Each
	// compaction reclaims the disk space in the part that was just scanned. The default is 64 MiB.
	PieceBytes int64
	Pause      time.Duration // delay between steps, which leaves capacity for clients; default 5 ms
}

func (c *Collect) setDefaults() {
	c.Interval = cmp.Or(c.Interval, 10*time.Second)
	c.MinBytes = cmp.Or(c.MinBytes, 1<<20)
	c.VersionsPerStep = cmp.Or(c.VersionsPerStep, 1024)
	c.PieceBytes = cmp.Or(c.PieceBytes, 64<<20)
	c.Pause = cmp.Or(c.Pause, 5*time.Millisecond)
}

// collector runs MVCC garbage collection (K8) in the background, one range at a time. It scans each
// range in a series of steps. Each step examines a limited number of versions, and asks the replica
// to delete the obsolete ones.
type collector struct {
	s *Store

	mu          sync.Mutex // held during a step
	closed      bool
	lastRoundAt clock.Mono
	pass        *pass // nil if no pass is in progress
	// queue holds the ranges that the current round of garbage collection has not visited yet.
	queue []base.RangeID
	last  map[base.RangeID]passRecord
}

// passRecord describes the last completed garbage collection pass over a range. The pass deleted
// old versions up to the timestamp `limit`, and kept those between `limit` and `clock`. The field
// `clock` is the range's replicated time at the start of the pass.
type passRecord struct {
	limit, clock base.Timestamp
	at           clock.Mono
}

// pass is one garbage collection scan of a range. The scan covers the range in consecutive pieces,
// and reads each piece from one consistent snapshot of the store.
type pass struct {
	initial   *replica.Visible // the replica's state when the pass began
	limit     base.Timestamp
	remaining base.Span // the part of the range still to scan, including the current piece
	finished  bool      // the scan has reached the end of the range
	walk      *mvcc.Collection
	freed     int64      // bytes deleted in the piece of the range that is being scanned
	toCompact *base.Span // keys that have been scanned but not compacted yet
	old       int64      // total size of the superseded versions in the part of the range that has been scanned
}

// beginRound starts a round of garbage collection, which visits all ranges in turn. It does nothing
// if a round is in progress or the last round began recently. A round scans each range at most
// once, so ranges with many writes cannot starve the others.
func (c *collector) beginRound() {
	if !c.mu.TryLock() {
		return
	}
	defer c.mu.Unlock()
	now := c.s.opts.Clock.Coarse()
	if c.closed || c.pass != nil || c.lastRoundAt != 0 && now < c.lastRoundAt.Add(c.s.opts.Collect.Interval) {
		return
	}
	c.lastRoundAt = now
	maps.DeleteFunc(c.last, func(r base.RangeID, _ passRecord) bool { return c.s.spans.get(r) == nil })
	for _, rep := range c.s.spans.all() {
		if rep.Visible().Descriptor.Topic == 0 {
			c.queue = append(c.queue, rep.Range())
		}
	}
	c.beginNextPass()
}

// beginNextPass starts to collect garbage in the next queued range, skipping ranges that have too
// little garbage. It does nothing if no such range is left.
func (c *collector) beginNextPass() {
	now := c.s.opts.Clock.Coarse()
	for len(c.queue) > 0 {
		rep := c.s.spans.get(c.queue[0])
		if c.queue = c.queue[1:]; rep == nil {
			continue
		}
		if v := rep.Visible(); v.Next == 0 && c.worthwhile(now, rep, v) {
			c.pass = &pass{initial: v, limit: gcLimit(v), remaining: v.Descriptor.Span}
			c.s.opts.After(c.s.opts.Collect.Pause, func() { c.step(nil) })
			return
		}
	}
}

// gcLimit returns the timestamp up to which a replica may delete overwritten versions (K8).
func gcLimit(v *replica.Visible) base.Timestamp {
	limit := command.Collectable(v.GCThreshold, v.Clock)
	if v.Locks > 0 { // a transaction that holds locks may still commit with a timestamp below limit
		limit = min(limit, v.ClosedTimestamp)
	}
	return limit
}

// oracleMS returns an estimate of the oracle's time in ms since 1970, or 0 if it is unknown.
func (c *collector) oracleMS(now clock.Mono) int64 {
	ms, at, ok := c.s.oracle.OracleAnchor()
	if !ok {
		return 0
	}
	return ms + now.Sub(at).Milliseconds()
}

// worthwhile reports whether a range needs a garbage collection pass. There are two cases:
//   - The range has many old versions, and enough of them have become collectable since the last
//     pass.
//   - The range has at least MinBytes of data, and the total size of its old versions is unknown.
//     The pass then measures that size.
func (c *collector) worthwhile(now clock.Mono, rep *replica.Replica, v *replica.Visible) bool {
	least := c.s.opts.Collect.MinBytes
	if !v.OldCounted {
		return rep.Size(now).Bytes >= uint64(least)
	}
	if v.Old < least || v.Old < int64(v.Live)/3 {
		return false
	}
	limit, last := gcLimit(v), c.last[rep.Range()]
	highest := command.Collectable(v.GCThreshold, base.MaxTimestamp)
	if limit < highest && v.Serving {
		c.raiseClock(now, v)
	}
	// The previous pass had to keep the versions between last.limit and last.clock. Normally, wait
	// until a quarter of that interval has become collectable. Start sooner if limit is as high
	// as the GC threshold allows, and the previous pass is at least HistoryKept old.
	remainder := limit == highest && now.Sub(last.at) >= command.HistoryKept
	return limit > last.limit && (remainder || limit-last.limit >= (last.clock-last.limit)/4)
}

// raiseClock advances the replicated clock of an idle range. Garbage collection deletes only
// versions that are at least HistoryKept old by that clock. The clock stops when there are no
// writes, which could keep collection from ever reaching the GC threshold. raiseClock does nothing
// until the GC threshold is more than HistoryKept old by the timestamp oracle's clock.
func (c *collector) raiseClock(now clock.Mono, v *replica.Visible) {
	enough := v.GCThreshold.Millis() + command.HistoryKept.Milliseconds()
	if v.Clock.Millis() > enough || c.oracleMS(now) <= enough {
		return
	}
	env, err := command.Encode(command.Header{Kind: command.KindAdvance, Timed: true}, nil)
	if err != nil {
		c.s.opts.Fatal(err)
		return
	}
	c.s.Propose(0, v.Descriptor.Range, env, now.Add(countTimeout), func(command.Result, error) {})
}

// step runs the next step of the current garbage collection pass. err is the result of the previous
// step. If the pass has failed or finished, step starts the pass over the next range.
func (c *collector) step(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && !c.closed {
		err = c.compactPiece()
	}
	if err == nil && !c.closed && !c.pass.finished {
		if err = c.walk(); err == nil {
			return
		}
	}
	if c.closed {
		return
	}
	p := c.pass
	if err != nil {
		c.s.opts.Logger.Debug("cannot collect the old versions of a range", "range", p.initial.Descriptor.Range,
			"err", err)
	} else {
		c.last[p.initial.Descriptor.Range] = passRecord{p.limit, p.initial.Clock, c.s.opts.Clock.Coarse()}
	}
	c.end()
	c.beginNextPass()
}

// walk scans the next batch of versions, and sends the collectable versions to the replica for
// deletion. The next step runs after the replica has deleted them.
func (c *collector) walk() (err error) {
	p, o := c.pass, &c.s.opts
	if p.walk == nil {
		if p.walk, err = mvcc.Collect(o.Engine, p.remaining, p.limit); err != nil {
			return err
		}
	}
	garbage, more, err := p.walk.Next(o.Collect.VersionsPerStep)
	if err != nil {
		return c.s.failIfCorrupt(err)
	}
	p.freed += garbage.Bytes
	if next, between := p.walk.Rest(); !more || between && p.walk.Bytes >= o.Collect.PieceBytes {
		p.endPiece(next)
	}
	item := &replica.Collect{Descriptor: p.initial.Descriptor, Garbage: garbage, Done: func(err error) {
		o.After(o.Collect.Pause, func() { c.step(err) })
	}}
	p.finished = !more
	if p.finished && !p.initial.OldCounted {
		// The scan has measured the actual size of the range's old versions. The replica keeps a
		// running total of that size. Send it the difference, so that it can correct its total.
		// Concurrent writes can make the correction slightly inaccurate.
		item.Counted, item.Missing = true, p.old-p.initial.Old
	}
	if len(garbage.Keys) == 0 && !item.Counted {
		item.Done(nil)
		return nil
	}
	c.s.Submit(p.initial.Descriptor.Range, item)
	return nil
}

// endPiece finishes the current piece of the scan. A piece is the part of the range that one
// iterator has scanned. If at least an eighth of the piece's bytes were deleted, endPiece marks the
// piece for compaction. The following piece starts at the key `next`.
func (p *pass) endPiece(next []byte) {
	if p.freed >= p.walk.Bytes/8 && p.freed > 0 {
		p.toCompact = &base.Span{Start: p.remaining.Start, End: next}
		if next == nil {
			p.toCompact.End = p.remaining.End
		}
	}
	p.old += p.walk.Old
	p.walk.Close()
	p.walk, p.freed, p.remaining.Start = nil, 0, next
}

// compactPiece reclaims disk space by compacting the part of the range that was scanned last. A
// compaction can take a minute. compactPiece releases c.mu during that time, so that it does not
// block collector.close.
func (c *collector) compactPiece() error {
	span := c.pass.toCompact
	if span == nil {
		return nil
	}
	c.pass.toCompact = nil
	c.mu.Unlock()
	defer c.mu.Lock()
	return c.s.opts.Engine.Compact(keys.FamilySpan(keys.FamilyVersion, *span))
}

func (c *collector) end() {
	if c.pass != nil && c.pass.walk != nil {
		c.pass.walk.Close()
	}
	c.pass = nil
}

// close aborts the current pass and prevents further ones.
func (c *collector) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.end()
}
