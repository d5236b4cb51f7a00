package simtest

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// These faults meet chains while they change, or wear them down one by one.

// hangDisk has a node save nothing for some time. Its process runs on, answers and reports.
func (m *nemesis) hangDisk(n *node, lo, hi time.Duration) {
	m.w.count.HungDisks++
	m.w.tracef("nemesis: node %d's disk hangs", n.id)
	n.slow = time.Hour
	m.later(lo, hi, n.diskGoesOn)
}

// diskGoesOn ends what slows down a node's disk, and the sync that hangs.
func (n *node) diskGoesOn() {
	n.slow = 0
	if n.commit = 0; n.up && !n.paused {
		n.enter(func() {})
	}
}

// leaveBehind has a member of a chain vanish when the range's log ends, so that the range goes on
// by raft without it. It is back while the disk of another member is slow, so that this one says
// late that it goes on.
func (m *nemesis) leaveBehind(*node) {
	m.atCall(wire.MethodSeal, func(r base.RangeID) {
		w := m.w
		d := w.rangeOf(r)
		if d == nil || d.Protocol != base.ProtocolChain || len(d.Replicas) < 3 {
			return
		}
		order := w.rng.Perm(len(d.Replicas))
		away, late := w.node(d.Replicas[order[0]].Node), w.node(d.Replicas[order[1]].Node)
		w.tracef("nemesis: %v vanishes while range %d ends its log", away, r)
		w.partition([]base.NodeID{away.id})
		m.later(2500*time.Millisecond, 4*time.Second, func() {
			w.count.HungDisks++ // messages wait for it in the same way
			late.slow = w.between(300*time.Millisecond, 2*time.Second)
			w.tracef("nemesis: node %d's disk is slow, %v a turn", late.id, late.slow)
			m.later(2*time.Second, 3*time.Second, late.diskGoesOn)
		})
		m.later(3200*time.Millisecond, 6*time.Second, func() {
			w.tracef("nemesis: partition ends")
			w.partition(nil)
		})
	})
}

// atCall calls strike when the next call of a method arrives, unless another trap is set already.
func (m *nemesis) atCall(method wire.Method, strike func(base.RangeID)) {
	if len(m.w.traps) > 0 {
		return
	}
	var r base.RangeID
	m.w.set(&trap{
		is: func(msg *wire.Message) bool {
			if c := msg.Call; c != nil && c.Method == method {
				r = c.Range
			}
			return r != 0
		},
		strike: func(*node, base.NodeID) {
			if !m.stopped {
				strike(r)
			}
		},
	})
}

// rangeOf returns a range as it is known; nil if it is not.
func (w *World) rangeOf(r base.RangeID) *base.RangeDescriptor {
	if i := slices.IndexFunc(w.ranges, func(d base.RangeDescriptor) bool { return d.Range == r }); i >= 0 {
		return &w.ranges[i]
	}
	return nil
}

// inTurn has one member of a chain after another fail for some seconds, while all others are well.
// Writes must go on meanwhile. Then it leaves the cluster time to recover, and each chain must have
// a second copy of its newest writes again.
func (m *nemesis) inTurn(lasts time.Duration, fails func(*node)) func(*node) {
	var last *node
	return func(*node) {
		w := m.w
		if w.mono() < m.calm {
			return
		}
		for _, d := range w.ranges {
			if last != nil && d.Protocol == base.ProtocolChain &&
				!slices.ContainsFunc(d.Replicas[1:], func(r base.ReplicaDescriptor) bool { return r.Role.Writes() }) {
				w.violated("liveness: range %d has one copy of its newest writes although all nodes are well: %+v",
					d.Range, d.Replicas)
			}
		}
		path := slices.DeleteFunc(w.path(), func(n *node) bool { return n == last || n == w.orderer(base.SystemRange) })
		if len(path) == 0 {
			return
		}
		last = path[w.rng.IntN(len(path))]
		m.calm = w.mono().Add(lasts + 5*time.Second)
		fails(last)
		m.later(lasts-time.Second, lasts, func() {
			if n := len(w.load.acked); n == 0 || w.mono().Sub(w.load.acked[n-1].at) > time.Second {
				w.violated("liveness: no write is done although only %v fails", last)
			}
		})
	}
}

var (
	freezes = &focus{"nodes that freeze in turn", func(m *nemesis) []func(*node) {
		const lasts = 6 * time.Second
		return []func(*node){m.inTurn(lasts, func(n *node) { n.pause(lasts) })}
	}}
	hungDisks = &focus{"disks that hang in turn", func(m *nemesis) []func(*node) {
		const lasts = 12 * time.Second // long enough for a chain whose range has just been split
		return []func(*node){m.inTurn(lasts, func(n *node) { m.hangDisk(n, lasts, lasts+1) })}
	}}
	leftBehind = &focus{"members that vanish when a log ends, and slow disks", func(m *nemesis) []func(*node) {
		return []func(*node){m.leaveBehind}
	}}
)

// The replicas of chains freeze, or their disks hang, one at a time and without other faults. The
// remaining replicas continue each time, and none of them holds the only copy of the data for long.
func TestChainsSurviveSuccessiveFaults(t *testing.T) {
	tier.Long(t)
	for _, focus := range []*focus{freezes, hungDisks} {
		cfg := Config{
			Seed: 1, Faults: time.Minute, Nodes: 5, Protocol: base.ProtocolChain, KeysOnly: true,
			Mutation: &Mutation{name: "none", focus: focus, placed: true},
		}
		report(t, cfg, simulate(t, cfg))
	}
}
