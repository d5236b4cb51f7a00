package simtest

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// These faults happen at moments that random faults hardly ever hit.

// trap waits for a certain message to arrive at any node, and acts once.
type trap struct {
	is     func(*wire.Message) bool
	strike func(at *node, from base.NodeID)
}

// set sets a trap and removes it after a while.
func (w *World) set(t *trap) {
	w.traps = append(w.traps, t)
	w.after(5*time.Second, func() { w.unset(t) })
}

func (w *World) unset(t *trap) {
	w.traps = slices.DeleteFunc(w.traps, func(u *trap) bool { return u == t })
}

// spring shows all arriving messages to the traps.
func (w *World) spring(n *node, from base.NodeID, msgs []wire.Message) {
	for _, t := range slices.Clone(w.traps) {
		if slices.ContainsFunc(msgs, func(m wire.Message) bool { return t.is(&m) }) {
			w.unset(t)
			t.strike(n, from)
		}
	}
}

// anyRange returns a random range and its orderer. The orderer is nil if there is none or the
// range has only one replica.
func (w *World) anyRange() (*base.RangeDescriptor, *node) {
	d := &w.ranges[w.rng.IntN(len(w.ranges))]
	if len(d.Replicas) < 2 {
		return d, nil
	}
	return d, w.orderer(d.Range)
}

// other returns a random replica of a range on another node.
func (w *World) other(d *base.RangeDescriptor, n *node) base.ReplicaDescriptor {
	for {
		if r := d.Replicas[w.rng.IntN(len(d.Replicas))]; r.Node != n.id {
			return r
		}
	}
}

// slowLink delays one direction between two nodes so much that later messages by another way
// arrive first.
func (m *nemesis) slowLink(*node) {
	from, to := m.w.anyNode().id, m.w.anyNode().id
	if from == to {
		return
	}
	m.slow(from, to, m.w.chance(0.5))
	m.healLater(500*time.Millisecond, 4*time.Second)
}

// slow delays calls from one node to another. With replication it delays those messages too.
func (m *nemesis) slow(from, to base.NodeID, replication bool) {
	w := m.w
	delay := w.between(50*time.Millisecond, 400*time.Millisecond)
	w.tracef("nemesis: %d → %d takes %v", from, to, delay)
	f := w.calls.Faults(from, to)
	f.Delay, f.Jitter = delay, w.between(time.Millisecond, 100*time.Millisecond)
	w.calls.SetFaults(from, to, f)
	if replication {
		w.repl.SetFaults(from, to, f)
	}
}

// healLater removes cuts and slow links after a while.
func (m *nemesis) healLater(lo, hi time.Duration) {
	m.later(lo, hi, func() {
		m.w.tracef("nemesis: links heal")
		m.w.repl.Heal()
		m.w.calls.Heal()
	})
}

// handOverUnheard tells a leader to hand over and keeps the result from it. It hears either
// nothing at all, or nothing from the range's other replicas.
func (m *nemesis) handOverUnheard(*node) {
	w := m.w
	d, n := w.anyRange()
	if n == nil {
		return
	}
	m.handOver(d, n, w.other(d, n), func() {
		m.later(200*time.Microsecond, 2*time.Millisecond, func() {
			alone := w.chance(0.5)
			for _, peer := range w.nodes {
				if _, ok := d.ReplicaOn(peer.id); peer != n && (ok || alone) {
					w.cut(peer.id, n.id)
				}
			}
			m.healLater(100*time.Millisecond, 2*time.Second)
		})
	})
}

// handOver tells the orderer of a range to hand over to a replica, at once or as a stopping
// node does. It calls then when the orderer has got the final order.
func (m *nemesis) handOver(d *base.RangeDescriptor, n *node, to base.ReplicaDescriptor, then func()) {
	w := m.w
	prepared := d.Range == base.SystemRange && w.chance(0.7)
	w.tracef("nemesis: node %d is to hand range %d over to node %d", n.id, d.Range, to.Node)
	w.count.Transfers++
	life, tries := n.life, 0
	var ask func()
	ask = func() {
		if tries++; m.stopped || n.life != life || !n.up || tries > 50 {
			return
		}
		v := n.store.Replica(d.Range)
		if v == nil || !v.IsLeader {
			return
		}
		n.deliver(func() { _ = n.store.Post(d.Range, replica.Transfer{To: to.Replica, Prepared: prepared}) })
		if o := v.Oracle; prepared && (o == nil || o.Bound.Millis()-o.TimeMS > 100) {
			w.after(20*time.Millisecond, ask)
			return
		}
		then()
	}
	ask()
}

// slowStamps delays and reorders timestamps on their way to an orderer that asks for them. Mostly
// it also moves the oracle to a node from which timestamps arrive fast. That alone hardly reorders
// them, because a node discards a response that arrives after its replica has voted.
func (m *nemesis) slowStamps(*node) {
	w := m.w
	d := &w.ranges[0]
	n, slow := w.orderer(d.Range), w.orderer(base.DefaultRange)
	if n == nil || slow == nil || n == slow {
		return
	}
	m.slow(n.id, slow.id, false)
	f := w.calls.Faults(n.id, slow.id)
	f.Reorder = 0.5
	w.calls.SetFaults(n.id, slow.id, f)
	heal := func() { m.healLater(500*time.Millisecond, 2*time.Second) }
	if to := w.other(d, n); to.Node != slow.id {
		m.later(50*time.Millisecond, 300*time.Millisecond, func() { m.handOver(d, n, to, heal) })
		return
	}
	heal()
}

// lateOracle moves the oracle to a second node, which hears of the other clocks late, and from
// there to a third, while the second is cut off from the other voters. So the second node's
// time is behind the third's.
func (m *nemesis) lateOracle(*node) {
	w := m.w
	d := &w.ranges[0]
	n := w.orderer(d.Range)
	if n == nil || len(d.Replicas) < 3 {
		return
	}
	if m.moving {
		return
	}
	m.moving = true
	late := w.other(d, n)
	w.tracef("nemesis: the oracle moves to node %d, which hears late of clocks", late.Node)
	f := w.calls.Faults(n.id, late.Node)
	f.Delay = w.between(150*time.Millisecond, 400*time.Millisecond)
	for _, r := range d.Replicas {
		w.calls.SetFaults(r.Node, late.Node, f)
	}
	m.handOver(d, n, late, func() { m.healLater(600*time.Millisecond, 900*time.Millisecond) })
	m.later(1800*time.Millisecond, 2500*time.Millisecond, func() {
		m.moving = false
		if second := w.orderer(d.Range); second != nil && second.id == late.Node {
			m.handOver(d, second, w.other(d, second), func() {
				m.later(300*time.Microsecond, 1500*time.Microsecond, func() { m.cutOff(d, second) })
			})
		}
	})
}

// cutFromVoters cuts the orderer of a range off from the range's other replicas, but from no
// other node.
func (m *nemesis) cutFromVoters(*node) {
	w := m.w
	d, n := w.anyRange()
	if n == nil {
		return
	}
	m.cutOff(d, n)
}

func (m *nemesis) cutOff(d *base.RangeDescriptor, n *node) {
	w := m.w
	w.tracef("nemesis: node %d is cut off from the other replicas of range %d", n.id, d.Range)
	for _, r := range d.Replicas {
		if r.Node != n.id {
			w.cut(n.id, r.Node)
			w.cut(r.Node, n.id)
		}
	}
	m.healLater(300*time.Millisecond, 3*time.Second)
}

// dieAtVote cuts off a range's leader, kills a voter when it is asked for its vote, and then
// cuts off the replica that it voted for.
func (m *nemesis) dieAtVote(*node) {
	w := m.w
	d, n := w.anyRange()
	if n == nil {
		return
	}
	r := d.Range
	w.tracef("nemesis: node %d vanishes; who is asked for its vote in range %d will die", n.id, r)
	w.partition([]base.NodeID{n.id})
	w.set(&trap{
		is: func(m *wire.Message) bool {
			return m.Replication != nil && m.Replication.Range == r && replicationName(m.Replication) == "candidacy"
		},
		strike: func(at *node, from base.NodeID) {
			at.armed, at.armedAt, at.survive = 1, "log commit", none
			if w.chance(0.3) {
				at.armed, at.armedAt = 1+w.rng.IntN(4), ""
			}
			w.after(w.between(time.Millisecond, 5*time.Millisecond), func() {
				if !m.stopped {
					w.tracef("nemesis: node %d, which asked for votes, vanishes", from)
					w.partition([]base.NodeID{from})
				}
			})
		},
	})
	m.later(3*time.Second, 5*time.Second, func() {
		w.tracef("nemesis: partition ends")
		w.partition(nil)
	})
}

// dieAtSnapshot keeps a node away until it needs a snapshot, and kills it when the snapshot
// arrives.
func (m *nemesis) dieAtSnapshot(n *node) {
	w := m.w
	w.tracef("nemesis: node %d vanishes; when a snapshot comes its receiver will die", n.id)
	w.partition([]base.NodeID{n.id})
	m.later(time.Second, 4*time.Second, func() {
		w.tracef("nemesis: partition ends")
		w.partition(nil)
		w.set(&trap{
			is: func(m *wire.Message) bool { return m.Call != nil && m.Call.Method == wire.MethodSnapshotFile },
			strike: func(at *node, _ base.NodeID) {
				at.armed, at.armedAt, at.survive = 1+w.rng.IntN(2), "state ingest", none
				if w.chance(0.3) {
					at.armed, at.armedAt = 1+w.rng.IntN(10), ""
				}
			},
		})
	})
}
