package simtest

import (
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// nemesis causes random faults. They may overlap.
type nemesis struct {
	w       *World
	stopped bool
	pace    time.Duration
	faults  []func(*node)
	stepped bool       // a wall clock has jumped, or did a moment ago
	moving  bool       // lateOracle is moving the oracle
	calm    clock.Mono // until then inTurn causes no other fault
}

// start chooses the faults of this run and how frequent they are. It never chooses all, because
// faults hide one another.
func (m *nemesis) start() {
	w := m.w
	w.harm = w.cfg.Jobs != plannedChanges
	if w.cfg.Jobs != 0 {
		if m.changeLater(); w.cfg.Jobs != anyFaults {
			return
		}
	}
	m.pace = w.between(150*time.Millisecond, 1500*time.Millisecond)
	if w.chained() {
		m.pace *= chainPace
	}
	if w.cfg.Merges {
		m.pace *= 3 // a merge needs all its nodes
	}
	if w.cfg.LoseDisks || w.cfg.Grow {
		m.faults = slices.Repeat([]func(*node){m.loseDisks}, 12)
	}
	if w.cfg.LoseDisks && w.chained() {
		m.faults = slices.Repeat([]func(*node){m.loseOthers}, 30)
	}
	if w.cfg.Damage {
		m.faults = slices.Repeat([]func(*node){m.damage}, 40)
	}
	kinds := m.kinds()
	if w.chained() {
		kinds = append(kinds, m.kindsOfChains()...)
	}
	for _, k := range kinds {
		if w.chance(0.3) {
			continue
		}
		for range 1 + w.rng.IntN(k.weight) {
			m.faults = append(m.faults, k.strike)
		}
	}
	if w.cfg.Grow {
		m.faults = append(m.faults, m.dieAtRemoval, m.dieAtRemoval, m.dieAtRemoval)
	}
	if w.cfg.Transfers {
		m.faults = append(m.faults, m.amidDecision, m.amidDecision)
	}
	if w.cfg.Merges {
		m.faults = append(m.faults, slices.Repeat([]func(*node){m.missMerge}, 6)...)
	}
	if p := w.cfg.Mutation; p != nil && p.focus != nil {
		m.pace, m.faults = time.Second, p.focus.faults(m)
	}
	w.after(w.between(2*time.Second, 3*time.Second), m.strike)
	if w.cfg.Grow {
		m.moveLater()
		m.replaceLater()
		m.alterLater()
	}
	if w.cfg.Merges {
		m.mergeLater()
	}
	if w.cfg.Switch {
		m.switchLater()
	}
	if w.chance(0.8) && w.cfg.Mutation == nil || w.cfg.Grow {
		m.splitLater()
	}
}

type faultKind struct {
	weight int
	strike func(*node)
}

func (m *nemesis) kinds() []faultKind {
	w := m.w
	return []faultKind{
		{6, m.powerLoss},
		{4, func(n *node) {
			w.tracef("nemesis: node %d is killed", n.id)
			if n.up {
				w.count.Kills++
				n.crash(all)
				n.restartLater()
			}
		}},
		{10, func(n *node) {
			n.armed, n.survive = 1+w.rng.IntN(60), w.partly
			if w.chance(0.3) {
				n.survive = all
			}
			w.tracef("nemesis: node %d will die at its point %d", n.id, n.armed)
		}},
		{3, m.failDisk},
		{2, m.loseDisks},
		{1, func(*node) { m.powerCut() }},
		{6, func(n *node) { n.pause(w.between(20*time.Millisecond, 3*time.Second)) }},
		{6, func(*node) { m.partition() }},
		{6, func(*node) { m.cut() }},
		{4, func(*node) { m.badLinks() }},
		{3, m.stepWall},
		{3, m.suspendOrderer},
		{6, func(*node) { m.transfer() }},
		{3, m.slowDisk},
		{2, m.slowLink},
		{3, m.handOverUnheard},
		{3, m.slowStamps},
		{2, m.lateOracle},
		{3, m.cutFromVoters},
		{3, m.dieAtVote},
		{3, m.dieAtSnapshot},
		{3, m.rumour},
	}
}

func (m *nemesis) powerLoss(n *node) {
	m.w.tracef("nemesis: power loss of node %d", n.id)
	if n.up {
		n.crash(m.w.partly)
		n.restartLater()
	}
}

func (m *nemesis) stop() { m.stopped, m.w.harm = true, false }

// later runs f after a random time, unless the faults are over by then.
func (m *nemesis) later(lo, hi time.Duration, f func()) {
	m.w.after(m.w.between(lo, hi), func() {
		if !m.stopped {
			f()
		}
	})
}

func (m *nemesis) strike() {
	if m.stopped || len(m.faults) == 0 {
		return
	}
	m.faults[m.w.rng.IntN(len(m.faults))](m.w.anyNode())
	m.later(m.pace/10, 2*m.pace, m.strike)
}

// failDisk makes one step of a node's disks fail, once.
func (m *nemesis) failDisk(n *node) {
	steps := [...]string{
		"any", "log commit", "log sync", "log sync", "log sync", "state commit", "state flush", "state stage",
		"state ingest",
	}
	n.failAt = steps[m.w.rng.IntN(len(steps))]
	m.w.tracef("nemesis: node %d's disk will fail at its next %s", n.id, n.failAt)
}

func (m *nemesis) slowDisk(n *node) {
	m.w.count.SlowDisks++
	n.slow = m.w.between(time.Millisecond, 40*time.Millisecond)
	m.w.tracef("nemesis: node %d's disk is slow, %v a turn", n.id, n.slow)
	m.later(time.Second, 3*time.Second, func() { n.slow = 0 })
}

// rumour tells the other nodes that a node's process is gone, although it may be alive.
func (m *nemesis) rumour(n *node) {
	m.w.count.Rumours++
	m.w.tracef("nemesis: node %d is taken for gone", n.id)
	m.w.peerGone(n)
}

func (m *nemesis) powerCut() {
	m.w.tracef("nemesis: all lose power")
	m.w.count.PowerCuts++
	for _, n := range m.w.nodes {
		if n.up {
			n.crash(m.w.partly)
			n.restartLater()
		}
	}
}

func (m *nemesis) partition() {
	w := m.w
	var part []base.NodeID
	for _, n := range w.nodes {
		if w.chance(0.4) {
			part = append(part, n.id)
		}
	}
	if n := w.orderer(base.DefaultRange); n != nil && w.chance(0.4) {
		part = []base.NodeID{n.id}
	}
	w.tracef("nemesis: partition of %v", part)
	w.count.Partitions++
	w.partition(part)
	m.later(100*time.Millisecond, 4*time.Second, func() {
		w.tracef("nemesis: partition ends")
		w.partition(nil)
	})
}

// orderer returns a node that believes to be the orderer of a range.
func (w *World) orderer(r base.RangeID) *node {
	for _, n := range w.nodes {
		if !n.up {
			continue
		}
		if v := n.store.Replica(r); v != nil && v.IsLeader {
			return n
		}
	}
	return nil
}

func (m *nemesis) cut() {
	w := m.w
	from, to := w.anyNode().id, w.anyNode().id
	if w.chance(0.5) { // cut everything that one node receives, or everything that it sends
		for _, n := range w.nodes {
			if n.id == from {
				continue
			}
			if to%2 == 0 {
				w.cut(from, n.id)
			} else {
				w.cut(n.id, from)
			}
		}
		w.tracef("nemesis: node %d is cut off in one direction", from)
	} else if from != to {
		w.cut(from, to)
		w.tracef("nemesis: %d → %d is cut", from, to)
	}
	w.count.OneWayCuts++
	m.later(100*time.Millisecond, 4*time.Second, func() {
		w.tracef("nemesis: cuts end")
		w.repl.Heal()
		w.calls.Heal()
	})
}

func (m *nemesis) badLinks() {
	f := m.w.badNetwork()
	m.w.count.BadLinks++
	m.w.tracef("nemesis: links are bad: %+v", f)
	m.later(500*time.Millisecond, 4*time.Second, func() {
		m.w.tracef("nemesis: links are good")
		m.w.goodNetwork()
	})
}

// stepWall makes the wall clock of one node jump. Only one clock is wrong at a time, and none
// until one round of samples later. So a majority of the voters always has honest clocks (T2).
func (m *nemesis) stepWall(n *node) {
	if m.stepped || len(m.w.nodes) < 3 {
		return
	}
	m.stepped = true
	n.clock.step = m.w.between(-200*time.Second, 200*time.Second)
	m.w.count.WallSteps++
	m.w.tracef("nemesis: node %d's wall clock steps by %v", n.id, n.clock.step)
	m.correct(n, 500*time.Millisecond)
}

// correct sets a wall clock right, soon after a time.
func (m *nemesis) correct(n *node, after time.Duration) {
	m.later(after, after+8*time.Second, func() {
		m.w.tracef("nemesis: node %d's wall clock is right", n.id)
		n.clock.step = 0
		m.later(3*time.Second, 4*time.Second, func() { m.stepped = false })
	})
}

func (m *nemesis) transfer() {
	w := m.w
	d := w.ranges[w.rng.IntN(len(w.ranges))]
	to := d.Replicas[w.rng.IntN(len(d.Replicas))].Replica
	w.count.Transfers++
	for _, rep := range d.Replicas {
		n := w.node(rep.Node)
		n.deliver(func() {
			if v := n.store.Replica(d.Range); v != nil && v.IsLeader {
				w.tracef("nemesis: range %d is to be led by replica %d", d.Range, to)
				_ = n.store.Post(d.Range, replica.Transfer{To: to})
			}
		})
	}
}

// settle ends all faults and lets the cluster come to rest.
func (w *World) settle() {
	if len(w.broken) > 0 {
		return
	}
	w.tracef("faults end")
	w.load.stop()
	// Nothing would heal the fault of a trap that strikes from now on.
	w.traps = slices.DeleteFunc(w.traps, func(t *trap) bool { return t.strike != nil })
	w.healNetwork()
	w.partition(nil)
	for _, n := range w.nodes {
		n.armed, n.failAt, n.late, n.clock.step = 0, "", 0, 0
		if n.paused {
			n.resume()
		}
		n.start()
		if n.slow > 0 {
			n.diskGoesOn()
		}
	}
	if w.cfg.Limited { // the group's rate sets a minimum time for its backlog
		backlog := 0
		for k := range w.load.events.owed {
			if k.group == groups[0] {
				backlog++
			}
		}
		w.tracef("the limited group has a backlog of %d events", backlog)
		w.runUntil(w.mono().Add(time.Duration(backlog)*time.Second/groupRate), w.load.settled)
	}
	w.await(w.load.settled, func() string { return "the cluster did not recover: " + w.load.unsettled() })
	w.await(func() bool { return w.unrepaired() == "" },
		func() string { return "the cluster did not recover: " + w.unrepaired() })
	w.awaitUnlocked()
	if w.cfg.Grow && w.catalogued { // no policy holds up the last node that leaves
		w.alter("")
	}
	w.await(func() bool { return !w.replacing }, func() string {
		return "a node has not left the cluster: " + w.held(w.leaver)
	})
	if w.cfg.Grow && w.catalogued {
		w.confine()
	}
	if slices.ContainsFunc(w.ranges, func(d base.RangeDescriptor) bool { return d.Protocol == base.ProtocolChain }) {
		// for so long a replica rests that was put out of its chain often
		w.runUntil(w.mono().Add(time.Minute), w.whole)
	}
	w.await(w.whole, func() string { return fmt.Sprintf("ranges lack replicas: %+v", w.ranges) })
	w.awaitRest()
	w.await(w.followed, func() string {
		return fmt.Sprintf("R1: the ranges are %+v, and the catalogue has %+v",
			w.ranges, w.recorded(w.node(w.systemNodes()[0])))
	})
	w.await(w.tidy, func() string { return "nodes have replicas that belong nowhere, or lack some" })
	w.await(w.level, func() string { return "replicas lag behind one another" })
}

// await gives the cluster time until something holds that must hold at rest.
func (w *World) await(holds func() bool, otherwise func() string) {
	if w.runUntil(w.mono().Add(settleTime), holds); len(w.broken) == 0 && !holds() {
		w.violated("%v after all was well, %s", settleTime, otherwise())
	}
}

// awaitRest waits until placement has nothing left to do.
func (w *World) awaitRest() {
	if !w.catalogued {
		return
	}
	var left []wire.Operator
	rests := false
	var ask func()
	ask = func() {
		w.order(&wire.PlacementRequest{Operators: true}, func(reply *wire.PlacementReply, _ error) {
			left, rests = reply.Operators, len(reply.Operators) == 0
			if !rests {
				w.after(100*time.Millisecond, ask)
			}
		})
	}
	ask()
	w.await(func() bool { return rests }, func() string { return fmt.Sprintf("there are operators: %+v", left) })
}

// tidy says whether every node has exactly those replicas that belong there.
func (w *World) tidy() bool {
	here := 0
	for _, n := range w.nodes {
		if n.up {
			here += len(n.store.Replicas())
		}
	}
	for i := range w.ranges {
		for _, r := range w.ranges[i].Replicas {
			here--
			if n := w.node(r.Node); !n.up || n.store.Replica(w.ranges[i].Range) == nil ||
				n.store.Replica(w.ranges[i].Range).Replica != r.Replica {
				return false
			}
		}
	}
	return here == 0
}

// level says whether all replicas have applied the same entries.
func (w *World) level() bool {
	for i := range w.ranges {
		d := &w.ranges[i]
		var mark base.LogMark
		for j, rep := range d.Replicas {
			n := w.node(rep.Node)
			if !n.up {
				return false
			}
			v := n.store.Replica(d.Range)
			if v == nil {
				return false
			}
			if j > 0 && v.Applied != mark {
				return false
			}
			mark = v.Applied
		}
	}
	return true
}

// settleTime is how long recovery may take.
const settleTime = 30 * time.Second
