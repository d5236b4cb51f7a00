package store

import (
	"cmp"
	"maps"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Collect configures MVCC garbage collection. The zero value selects the defaults; the simulator
// uses shorter intervals.
type Collect struct {
	Interval        time.Duration // interval between the starts of rounds over all ranges; default 10 s
	MinBytes        int64         // minimum bytes of old versions that justify a pass; default 1 MiB
	VersionsPerStep int           // number of versions that one step examines; default 1024
	// PieceBytes is how many bytes of versions a pass scans before it compacts that part of the
	// range to reclaim disk space. The default is 64 MiB.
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

// collector runs MVCC garbage collection (K8) in the background, one range at a time. A pass over a
// range consists of steps. Each step scans a limited number of versions and sends those that can no
// longer be read to the replica for deletion.
type collector struct {
	s *Store

	mu          sync.Mutex // held during a step
	closed      bool
	lastRoundAt clock.Mono
	pass        *pass          // nil if no pass is in progress
	queue       []base.RangeID // ranges that the current round has yet to consider
	last        map[base.RangeID]passRecord
}

// passRecord describes the last completed pass over a range. That pass left the versions between
// limit and clock (the range clock when it began) in place.
type passRecord struct {
	limit, clock base.Timestamp
	at           clock.Mono
}

// pass is one garbage collection scan of a range. It is divided into pieces, each of which reads
// one consistent view of the store.
type pass struct {
	initial   *replica.Visible // the replica's state when the pass began
	limit     base.Timestamp
	remaining base.Span // the part of the range still to scan, including the current piece
	finished  bool      // the scan has reached the end of the range
	walk      *mvcc.Collection
	freed     int64      // bytes deleted in the current piece
	toCompact *base.Span // a finished piece that still has to be compacted
	old       int64      // bytes of old versions found in finished pieces
}

// beginRound starts a round over all ranges, unless one is in progress or the last one began
// recently. Each range gets at most one pass per round, so ranges with many writes cannot starve
// the others.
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

// beginNextPass starts a pass over the next range in the round that has enough garbage, if there is
// one.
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
	if v.Locks > 0 { // a transaction that holds locks may still commit below the limit
		limit = min(limit, v.Settled)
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

// worthwhile reports whether a range needs a pass: it has many old versions, and enough of them
// have become collectable since the last pass. A large enough range whose old versions have not
// been counted also needs a pass, to count them.
func (c *collector) worthwhile(now clock.Mono, rep *replica.Replica, v *replica.Visible) bool {
	least := c.s.opts.Collect.MinBytes
	if !v.OldCounted {
		return rep.Size(now).Bytes >= uint64(least)
	}
	if v.Old < least || v.Old < int64(v.Live)/3 {
		return false
	}
	limit, last := gcLimit(v), c.last[rep.Range()]
	if limit < v.GCThreshold && v.Serving {
		c.raiseClock(now, v)
	}
	// A pass normally requires a quarter of the history left by the last pass to be collectable.
	// After a while, also collect a smaller remainder below the GC threshold.
	remainder := limit == v.GCThreshold && now.Sub(last.at) >= command.HistoryKept
	return limit > last.limit && (remainder || limit-last.limit >= (last.clock-last.limit)/4)
}

// raiseClock advances the clock of an idle range once all versions below its GC threshold are old
// enough to collect. The range clock stops when there are no writes, so the most recent of those
// versions would otherwise never be collected.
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

// step runs the next step of the current pass. err is the result of the previous step. If the pass
// has failed or finished, step starts the next one.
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

// walk scans the next versions and sends the garbage among them to the replica. It schedules the
// next step for after the replica has deleted them.
func (c *collector) walk() (err error) {
	p, o := c.pass, &c.s.opts
	if p.walk == nil {
		if p.walk, err = mvcc.Collect(o.Engine, p.remaining, p.limit); err != nil {
			return err
		}
	}
	garbage, more, err := p.walk.Next(o.Collect.VersionsPerStep)
	if fault.KindOf(err) == fault.Corrupt {
		o.Fatal(err) // after corruption, none of this node's data can be trusted (S6)
	}
	if err != nil {
		return err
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
		// Writes during the pass can make this correction slightly inaccurate.
		item.Counted, item.Missing = true, p.old-p.initial.Old
	}
	if len(garbage.Keys) == 0 && !item.Counted {
		item.Done(nil)
		return nil
	}
	c.s.Submit(p.initial.Descriptor.Range, item)
	return nil
}

// endPiece finishes the current piece, and marks it for compaction if at least an eighth of it was
// deleted. The next piece starts at the key next.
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

// compactPiece compacts the last finished piece to reclaim its disk space. That can take a minute,
// so it releases c.mu meanwhile and close does not wait for it.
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
