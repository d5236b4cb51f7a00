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
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Collect says when and how old versions of keys are collected. The zero value works; a simulator
// collects more often.
type Collect struct {
	Every time.Duration // between the starts of two rounds over all ranges; default 10 s
	Least int64         // bytes of old versions that are worth a pass; default 1 MiB
	Looks int           // versions that a step looks at; default 1024
	// bytes of versions after which a pass frees the disk space of what it has deleted; default 64
	// MiB
	Piece int64
	Pause time.Duration // between two steps of a pass, for the worker and the disk to serve clients; default 5 ms
}

func (c *Collect) setDefaults() {
	c.Every = cmp.Or(c.Every, 10*time.Second)
	c.Least = cmp.Or(c.Least, 1<<20)
	c.Looks = cmp.Or(c.Looks, 1024)
	c.Piece = cmp.Or(c.Piece, 64<<20)
	c.Pause = cmp.Or(c.Pause, 5*time.Millisecond)
}

// collector deletes the versions of keys that nobody can read any more (K8), in one range at a
// time, in the background. A pass over a range goes in steps. Each reads some versions and mails
// what is to be deleted to the replica.
type collector struct {
	s *Store

	mu          sync.Mutex // held during a step
	closed      bool
	lastRoundAt clock.Mono
	pass        *pass          // nil if no pass is in progress
	queue       []base.RangeID // ranges that the current round has yet to consider
	last        map[base.RangeID]passRecord
}

// passRecord is what the last pass over a range has left: versions between its limit and the range's
// clock.
type passRecord struct {
	limit, clock base.Timestamp
	at           clock.Mono
}

// pass is a walk through the versions of a range, in pieces. Each piece sees the store at one
// moment.
type pass struct {
	initial   *replica.Visible // when the pass began
	limit     base.Timestamp
	remaining base.Span // what is left of the range, the present piece included
	finished  bool      // nothing is
	walk      *mvcc.Collection
	freed     int64      // bytes deleted in the present piece
	toCompact *base.Span // an earlier piece whose disk space is yet to be freed
	old       int64      // bytes of the old versions in earlier pieces
}

// beginRound begins a round over all ranges, unless one is in progress or the last one began recently.
// Each range gets at most one pass per round, so ranges with many writes cannot starve the others.
func (c *collector) beginRound() {
	if !c.mu.TryLock() {
		return
	}
	defer c.mu.Unlock()
	now := c.s.opts.Clock.Coarse()
	if c.closed || c.pass != nil || c.lastRoundAt != 0 && now < c.lastRoundAt.Add(c.s.opts.Collect.Every) {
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

// beginNextPass begins a pass over the next range of the round that is worth one, if there is any.
func (c *collector) beginNextPass() {
	now := c.s.opts.Clock.Coarse()
	for len(c.queue) > 0 {
		rep := c.s.spans.get(c.queue[0])
		if c.queue = c.queue[1:]; rep == nil {
			continue
		}
		if v := rep.Visible(); v.Next == 0 && c.worthwhile(now, rep, v) {
			c.pass = &pass{initial: v, limit: c.limit(now, v), remaining: v.Descriptor.Span}
			c.s.opts.After(c.s.opts.Collect.Pause, func() { c.step(nil) })
			return
		}
	}
}

func (c *collector) limit(now clock.Mono, v *replica.Visible) base.Timestamp {
	if plant.On(plant.LeadersLimit) {
		return command.Collectable(v.GCThreshold, base.TimestampAt(c.oracleMS(now)))
	}
	limit := command.Collectable(v.GCThreshold, v.Clock)
	if v.Locks > 0 { // what is locked since an earlier time may yet be written then
		limit = min(limit, v.Settled)
	}
	return limit
}

// oracleMS returns about the time of the oracle; 0 if it is unknown.
func (c *collector) oracleMS(now clock.Mono) int64 {
	ms, at, ok := c.s.oracle.OracleAnchor()
	if !ok {
		return 0
	}
	return ms + now.Sub(at).Milliseconds()
}

// worthwhile says whether a range has many old versions, and enough of them can go. If it is unknown
// how many it has, a pass counts them.
func (c *collector) worthwhile(now clock.Mono, rep *replica.Replica, v *replica.Visible) bool {
	least := c.s.opts.Collect.Least
	if !v.OldCounted {
		return rep.Size(now).Bytes >= uint64(least)
	}
	if v.Old < least || v.Old < int64(v.Live)/3 {
		return false
	}
	limit, last := c.limit(now, v), c.last[rep.Range()]
	if limit < v.GCThreshold && v.Serving {
		c.raiseClock(now, v)
	}
	// What is left below the horizon may be too little to be a quarter, and goes all the same.
	remainder := limit == v.GCThreshold && now.Sub(last.at) >= command.HistoryKept
	return limit > last.limit && (remainder || limit-last.limit >= (last.clock-last.limit)/4)
}

// raiseClock raises the clock of a range without writes once all that is below its horizon is old
// enough to go. Else the youngest part of that would stay for ever.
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

// step takes the pass further, unless the last step failed.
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
		c.s.opts.Logger.Debug("cannot collect the old versions of a range", "range", p.initial.Descriptor.Range, "err", err)
	} else {
		c.last[p.initial.Descriptor.Range] = passRecord{p.limit, p.initial.Clock, c.s.opts.Clock.Coarse()}
	}
	c.end()
	c.beginNextPass()
}

// walk looks at some versions and mails the garbage among them to the replica. The next step
// follows.
func (c *collector) walk() (err error) {
	p, o := c.pass, &c.s.opts
	if p.walk == nil {
		if p.walk, err = mvcc.Collect(o.Engine, p.remaining, p.limit); err != nil {
			return err
		}
	}
	garbage, more, err := p.walk.Next(o.Collect.Looks)
	if fault.KindOf(err) == fault.Corrupt {
		o.Fatal(err) // nothing that this node stores is to be trusted (S6)
	}
	if err != nil {
		return err
	}
	p.freed += garbage.Bytes
	if next, between := p.walk.Rest(); !more || between && p.walk.Bytes >= o.Collect.Piece {
		p.endPiece(next)
	}
	item := &replica.Collect{Of: p.initial.Descriptor, Garbage: garbage, Done: func(err error) {
		o.After(o.Collect.Pause, func() { c.step(err) })
	}}
	p.finished = !more
	if p.finished && !p.initial.OldCounted {
		item.Counted, item.Missing = true, p.old-p.initial.Old // or a little more, because of writes during the pass
	}
	if len(garbage.Keys) == 0 && !item.Counted {
		item.Done(nil)
		return nil
	}
	c.s.Submit(p.initial.Descriptor.Range, item)
	return nil
}

// endPiece ends the present piece. The next one begins at a key.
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

// compactPiece returns the disk space of the last piece. That may take a minute, so close does not wait for
// it.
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

// close ends the pass under way and allows no more.
func (c *collector) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.end()
}
