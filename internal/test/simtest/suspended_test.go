package simtest

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// Hypervisors pause machines, for snapshots and to move them. Then monotonic time stands still.
// Mostly the wall clock is right when the machine goes on, so the node notices.

// readLeases is a value of the nodes' flag --leases.
type readLeases string

const (
	leasesForChains readLeases = "chains"
	leasesForAll    readLeases = "true"
	leasesForNone   readLeases = "false"
)

// leasing returns the nodes' setting. Six of eight random runs have the product's default.
func (w *World) leasing() readLeases {
	switch {
	case w.cfg.ReadLeases != "":
		return w.cfg.ReadLeases
	case w.cfg.Mutation != nil: // many of the injected bugs concern leases
		return leasesForAll
	case w.manual:
		return leasesForChains
	case w.cfg.Seed%8 == 3:
		return leasesForAll
	case w.cfg.Seed%8 == 5:
		return leasesForNone
	}
	return leasesForChains
}

// hidesPauses reports whether a pause may leave both clocks behind, so that the node cannot see it.
// No read of the run may then depend on a clock. With the default setting, that excludes chains and
// reads of bounded staleness, so only some of those runs hide their pauses.
func (w *World) hidesPauses() bool {
	if w.leasing() == leasesForChains {
		return w.cfg.Seed%4 == 2 && !w.chained() && !w.cfg.Switch
	}
	return w.leasing() == leasesForNone
}

// steady judges the node's clock at each use of a lease.
func (n *node) steady() clock.Steady {
	if n.w.leasing() == leasesForNone {
		return clock.Never
	}
	return n.clock.leaps.Steady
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
	if !w.hidesPauses() || len(w.nodes) < 3 {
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

// A hypervisor stops both clocks of the node that leads the keys and the oracle, so the node cannot
// see the pause. With a lease it then serves a stale value, which shows that the test can tell.
func TestHiddenPauseGivesNoStaleRead(t *testing.T) {
	for _, leases := range []readLeases{"", leasesForAll} {
		s := newScript(0)
		s.must(t, "start nodes=3 seed=13 leases="+string(leases), "lead system,keys n1", "put a=old via=n1")
		n, pausedAt := s.w.node(1), s.w.mono()
		n.clock.stop()
		s.must(t, "pause n1", "partition n1", "expect leader keys n2,n3", "expect leader system n2,n3")
		if answer := s.must(t, "put a=new via=n2"); answer != "ok" {
			t.Fatalf("the put during the pause: %s", answer)
		}
		n.clock.step = pausedAt.Sub(s.w.mono())
		s.must(t, "resume n1")
		for _, read := range []string{"get a newest", "get a"} {
			answer := s.must(t, read+" via=n1 to=n1 within=50ms")
			if stale := answer == "old"; stale != (leases == leasesForAll) {
				t.Errorf("with leases=%q, %q returned %q", leases, read, answer)
			}
		}
	}
}
