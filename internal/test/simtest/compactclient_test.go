package simtest

import (
	"bytes"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// compactClient sometimes raises the horizon of the keys' history to an old write (K8).
type compactClient struct {
	w      *World
	leader leaders
	busy   bool
}

func (c *compactClient) idle() bool     { return !c.busy }
func (c *compactClient) String() string { return "the compacting client" }

func (c *compactClient) next() {
	w := c.w
	l := &w.load
	if l.stopping {
		return
	}
	pause := 6 * time.Second
	if w.forgets {
		pause = time.Second
	}
	again := func() { w.after(w.between(pause/6, pause), c.next) }
	at := base.Timestamp(0)
	if n := len(l.acked); n >= 20 {
		at = l.acked[n/2].stamp
		if w.forgets {
			at = l.acked[n-1-w.rng.IntN(10)].stamp
		}
	}
	if at <= l.asked {
		again()
		return
	}
	l.asked = at
	c.busy = true
	c.compact(keys.KeyspaceSpan(base.DefaultKeyspace), at, 5, func(done bool) {
		c.busy = false
		if done {
			w.count.Compactions++
			w.tracef("compacted to %v", at)
			l.horizon = max(l.horizon, at)
		}
		again()
	})
}

// compact raises the horizon range by range. The ranges may be split meanwhile.
func (c *compactClient) compact(left base.Span, at base.Timestamp, tries int, then func(done bool)) {
	if bytes.Equal(left.Start, left.End) || tries == 0 {
		then(tries > 0)
		return
	}
	body := &command.SetGCThreshold{Span: c.w.owner(left.Start).Span, GCThreshold: at}
	// No range's clock may be below its horizon.
	h := command.Header{Kind: command.KindSetGCThreshold, Time: at}
	c.w.propose(c.leader, left.Start, h, body, time.Second, func(_ *command.Result, err error) {
		if err == nil || expected(command.KindSetGCThreshold, err) {
			left.Start, tries = body.Span.End, tries+1
		}
		c.compact(left, at, tries-1, then)
	})
}
