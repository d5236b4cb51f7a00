package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// laxClient reads through any node and allows that something is missing (K7).
type laxClient struct {
	w        *World
	finished bool
}

func (c *laxClient) idle() bool     { return c.finished }
func (c *laxClient) String() string { return "the client whose reads may be old" }

// startLax starts a client whose reads may be old. Mutations that have nothing to do with it are
// found without it, by the seeds that always found them.
func (l *load) startLax(w *World) {
	if w.hidesPauses() && w.leasing() != leasesForNone {
		return // A replica measures the age of its data on its own clock.
	}
	if w.cfg.Mutation == nil || w.cfg.Mutation.lax {
		c := &laxClient{w: w}
		l.clients = append(l.clients, c)
		w.after(w.between(500*time.Millisecond, time.Second), c.next)
	}
}

func (c *laxClient) next() {
	w := c.w
	if c.finished = w.load.stopping; c.finished {
		return
	}
	key := keyName(w.keysSoFar() - 1 - w.rng.IntN(keysAtOnce))
	ask := wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: base.PointSpan(logical(key))}}}
	if w.chance(0.5) {
		ask.Age = w.between(time.Millisecond, 300*time.Millisecond)
	} else {
		ask.Behind = uint32(1 + w.rng.IntN(3))
	}
	began, acked := w.mono(), w.load.acked
	w.routeRead(ask, func(reply *wire.ReadReply, err error) {
		if err == nil {
			w.count.Lax++
			w.judgeLax(key, &ask, reply, began, acked)
		}
		w.after(w.between(time.Millisecond, 30*time.Millisecond), c.next)
	})
}

// judgeLax compares what a read lacks with what it allowed. The writes are those that were
// acknowledged when it began.
func (w *World) judgeLax(
	key string, ask *wire.ReadRequest, reply *wire.ReadReply, began clock.Mono, acked []ackedWrite,
) {
	missing := uint32(0)
	for i := range acked {
		a := &acked[i]
		if a.key != key || a.stamp <= reply.At {
			continue
		}
		missing++
		// Clocks drift by less than a thousandth.
		if age := began.Sub(a.at); ask.Age > 0 && age > ask.Age+ask.Age/1000 {
			w.violated("K7: a read that may be %v old lacks a write of %s that was acknowledged %v before",
				ask.Age, key, age)
		}
	}
	if ask.Age == 0 && missing > ask.Behind {
		w.violated("K7: a read that may lack %d writes of %s lacks %d", ask.Behind, key, missing)
	}
}
