package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// Hypervisors pause machines, for snapshots and to move them. Then monotonic time stands still.
// Mostly the wall clock is right when the machine goes on, so the node notices.

// trusts says whether nodes trust their clocks, and hold leases. In every eighth random run they
// don't, and then a pause may leave both clocks behind.
func (w *World) trusts() bool { return w.cfg.Seed%8 != 5 || w.cfg.Mutation != nil || w.manual }

// steady judges the node's clock at each use of a lease.
func (n *node) steady() clock.Steady {
	if n.w.trusts() {
		return n.clock.leaps.Steady
	}
	return clock.Never
}

// suspend pauses a node's machine. Its connections break, and others are there soon after it goes
// on.
func (m *nemesis) suspend(n *node) {
	w := m.w
	if m.stepped || !n.up || n.paused {
		return
	}
	d := w.between(100*time.Millisecond, 3*time.Second)
	w.count.Suspended++
	w.tracef("nemesis: a hypervisor pauses the machine of node %d", n.id)
	n.clock.stop()
	n.pause(d)
	for _, peer := range w.nodes {
		if peer != n {
			w.cut(n.id, peer.id)
			w.cut(peer.id, n.id)
		}
	}
	m.healLater(d, d+500*time.Millisecond)
	m.stepped = true // a wall clock that is set back meanwhile would hide the pause
	if w.trusts() || len(w.nodes) < 3 {
		m.later(d+time.Millisecond, d+2*time.Millisecond, func() { m.stepped = false })
		return
	}
	n.clock.step = -d
	m.correct(n, d)
}

// suspendOrderer does that to the orderer of a range.
func (m *nemesis) suspendOrderer(*node) {
	if _, n := m.w.anyRange(); n != nil {
		m.suspend(n)
	}
}
