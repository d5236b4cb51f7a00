package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// ackStream sends acks to a range of the topic without a pause, while every sync takes some
// time. Acks need no timestamp, so the range is always saving something.
func (m *nemesis) ackStream(*node) {
	w := m.w
	r := rangeOf(base.Partition(w.rng.IntN(2) * partsPerRange))
	pause := w.between(8*time.Millisecond, 14*time.Millisecond)
	w.tracef("nemesis: range %d gets an ack every %v", r, pause)
	for _, n := range w.nodes {
		n.slow = w.between(15*time.Millisecond, 25*time.Millisecond)
	}
	over := false
	m.later(3*time.Second, 5*time.Second, func() { over = true })
	w.streams = true
	var next func()
	next = func() {
		if over || m.stopped {
			return
		}
		if n := w.orderer(r); n != nil {
			w.ackNothing(n, r)
		}
		w.after(pause, next)
	}
	next()
}

// ackNothing proposes the ack of an event that does not exist, at the orderer.
func (w *World) ackNothing(n *node, r base.RangeID) {
	body := &timeline.Settle{Batches: []timeline.SettleBatch{
		{Partition: w.partitionsOf(r)[0], Group: groups[0], Acks: []base.Position{{DueMS: 1}}}}}
	env, err := command.Encode(command.Header{
		Kind: command.KindSettle, SpanEpoch: w.owner(keys.Partition(w.partitionsOf(r)[0])).SpanEpoch,
	}, body)
	if err != nil {
		w.violated("a client's command does not encode: %v", err)
		return
	}
	n.deliver(func() { n.peers.Call(n.id, wire.MethodPropose, r, env, time.Second, func([]byte, error) {}) })
}

// starved reports a violation if a publish ran out of time after two seconds, although the
// cluster had only acks to do besides.
func (w *World) starved(err error) {
	if w.streams && fault.KindOf(err) == fault.Deadline {
		w.violated("liveness: a publish found no place beside acks: %v", err)
	}
}
