package simtest

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/chain"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// In every third run, all ranges but that of the system are chains and not groups of raft.
// Placement writes their records and grants leases to their nodes.

// chainPace is how many times rarer faults are than with raft. After a death, a chain needs some
// seconds.
const chainPace = 3

// protocolOf returns the protocol of keys and events in a run. It takes no random number, so that
// the seeds of raft stay what they are.
func protocolOf(c *Config) base.Protocol {
	switch {
	case c.Protocol != 0:
		return c.Protocol
	case c.Seed%3 == 2 && !c.Grow && !c.Small && !c.LoseDisks && c.Nodes == 0 && c.Mutation == nil:
		return base.ProtocolChain
	}
	return base.ProtocolRaft
}

func (w *World) chained() bool { return w.cfg.Protocol == base.ProtocolChain }

// survives says whether a chain surely keeps a replica with all data if it loses those on some
// nodes: another that may serve reads by itself, because no record leaves out such a one.
func (w *World) survives(d *base.RangeDescriptor, lost ...*node) bool {
	return slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		return !slices.Contains(lost, w.node(r.Node)) && !w.gone(r) && w.clean(d, r)
	})
}

// clean says whether a replica may serve reads by itself.
func (w *World) clean(d *base.RangeDescriptor, r base.ReplicaDescriptor) bool {
	n := w.node(r.Node)
	if !n.up {
		return false
	}
	v := n.store.Replica(d.Range)
	return v != nil && v.Replica == r.Replica && v.Clean.Allows(n.clock.Mono, base.Span{}, 0)
}

// leased says whether all members of all chains may serve reads by themselves.
func (w *World) leased() bool {
	return !slices.ContainsFunc(w.ranges, func(d base.RangeDescriptor) bool {
		return d.Protocol == base.ProtocolChain && slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
			return !w.clean(&d, r)
		})
	})
}

// passes says whether the writes of the first chain pass through these nodes and no others, the
// first of them is the head, and all of them serve.
func (w *World) passes(path []*node) bool {
	d := w.owner(logical(""))
	var now []*node
	for _, r := range d.Replicas {
		if r.Role.Writes() {
			if r.Role != base.RoleServing || !w.content(&d, r) || !slices.Contains(path, w.node(r.Node)) {
				return false
			}
			now = append(now, w.node(r.Node))
		}
	}
	return len(now) == len(path) && now[0] == path[0]
}

// struckOff says whether a newer record of a chain has left out a replica. The replicas follow the
// record.
func (w *World) struckOff(d *base.RangeDescriptor, r base.ReplicaDescriptor) bool {
	return d.Protocol == base.ProtocolChain && slices.ContainsFunc(w.systemNodes(), func(id base.NodeID) bool {
		n := w.node(id)
		return n.up && slices.ContainsFunc(w.recorded(n), func(now base.RangeDescriptor) bool {
			return now.Range == d.Range && now.ConfigEpoch > d.ConfigEpoch && now.NodeOf(r.Replica) == 0
		})
	})
}

// kindsOfChains are the faults that chains have beside those of all ranges.
func (m *nemesis) kindsOfChains() []faultKind {
	return []faultKind{
		{6, m.lateTurns},
		{3, m.loseOthers},
		{6, func(*node) { m.pauseMember() }},
		{6, m.cutFromPlacement},
		{6, func(*node) { m.cutNeighbours() }},
		{3, func(*node) { m.restartMembers() }},
		{6, func(*node) { m.repeatRecords() }},
	}
}

// path returns the nodes of the write path of a random chain, from head to tail.
func (w *World) path() (path []*node) {
	chains := slices.DeleteFunc(slices.Clone(w.ranges), func(d base.RangeDescriptor) bool {
		return d.Protocol != base.ProtocolChain
	})
	d := chains[w.rng.IntN(len(chains))]
	for _, r := range d.Replicas {
		if r.Role.Writes() {
			path = append(path, w.node(r.Node))
		}
	}
	return path
}

// pauseMember stops the process of a chain's head, middle or tail, or of placement's leader, often
// for longer than a lease.
func (m *nemesis) pauseMember() {
	path := m.w.path()
	if leader := m.w.orderer(base.SystemRange); leader != nil {
		path = append(path, leader)
	}
	path[m.w.rng.IntN(len(path))].pause(m.w.between(2*time.Second, 8*time.Second))
}

// cutNeighbours cuts the link between two neighbours of a chain, in one direction. Both reach
// placement.
func (m *nemesis) cutNeighbours() {
	path := m.w.path()
	if len(path) < 2 {
		return
	}
	i := 1 + m.w.rng.IntN(len(path)-1)
	from, to := path[i-1], path[i]
	if m.w.chance(0.5) {
		from, to = to, from
	}
	m.w.tracef("nemesis: %v does not reach %v, its neighbour in a chain", from, to)
	m.w.cut(from.id, to.id)
	m.healLater(time.Second, 8*time.Second)
}

// restartMembers kills all members of a chain at once.
func (m *nemesis) restartMembers() {
	m.w.tracef("nemesis: all members of a chain are killed")
	for _, n := range m.w.path() {
		if n.up {
			n.crash(all)
			n.restartLater()
		}
	}
}

// repeatRecords has placement's next orders about a chain arrive again, some seconds late: a
// record, or that a replica is to take no part.
func (m *nemesis) repeatRecords() {
	w := m.w
	for _, method := range [...]wire.Method{wire.MethodReplicaCreate, wire.MethodFence} {
		var call *wire.Call
		w.set(&trap{
			is: func(msg *wire.Message) bool {
				if c := msg.Call; c != nil && c.Method == method && w.isChain(c.Range) {
					call = c
				}
				return call != nil
			},
			strike: func(at *node, from base.NodeID) {
				body := slices.Clone(call.Body)
				m.later(10*time.Millisecond, 6*time.Second, func() {
					w.tracef("nemesis: an order about range %d comes again to %v", call.Range, at)
					sender := w.node(from)
					sender.deliver(func() {
						sender.peers.Call(at.id, method, call.Range, body, time.Second, func([]byte, error) {})
					})
				})
			},
		})
	}
}

func (w *World) isChain(id base.RangeID) bool {
	return slices.ContainsFunc(w.ranges, func(d base.RangeDescriptor) bool {
		return d.Range == id && d.Protocol == base.ProtocolChain
	})
}

// cutFromPlacement cuts a node off from the leader of the system range, in one direction or both,
// but from no other node. Or their words arrive late.
func (m *nemesis) cutFromPlacement(n *node) {
	w := m.w
	leader := w.orderer(base.SystemRange)
	if leader == nil || leader == n {
		return
	}
	if w.chance(0.3) {
		m.slow(n.id, leader.id, false)
		m.slow(leader.id, n.id, false)
		m.healLater(time.Second, 8*time.Second)
		return
	}
	w.tracef("nemesis: %v is cut off from placement on %v", n, leader)
	if both := w.chance(0.5); both || w.chance(0.5) {
		w.cut(n.id, leader.id)
		if both {
			w.cut(leader.id, n.id)
		}
	} else {
		w.cut(leader.id, n.id)
	}
	m.healLater(time.Second, 8*time.Second)
}

// deafen lets a node send and not receive.
func (m *nemesis) deafen(n *node) {
	m.w.tracef("nemesis: %v only sends", n)
	for _, peer := range m.w.nodes {
		if peer != n {
			m.w.cut(peer.id, n.id)
		}
	}
	m.healLater(3*time.Second, 9*time.Second)
}

// loseOthers makes all nodes of a chain but one lose their disks at once, if the other ranges can
// stand that.
func (m *nemesis) loseOthers(*node) {
	w := m.w
	for _, i := range w.rng.Perm(len(w.ranges)) {
		d := w.ranges[i]
		if d.Protocol != base.ProtocolChain || len(d.Replicas) < 3 ||
			slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return !w.content(&d, r) }) {
			continue
		}
		var others []*node
		for _, j := range w.rng.Perm(len(d.Replicas))[1:] {
			others = append(others, w.node(d.Replicas[j].Node))
		}
		if w.sparesAll(others) {
			w.tracef("nemesis: range %d is to lose all replicas but one", d.Range)
			w.count.Alone++
			for _, n := range others {
				m.lose(n)
			}
			return
		}
	}
}

// sparesAll says whether these nodes may be lost together: a majority of each group of raft is
// left, and a replica with all data of each chain.
func (w *World) sparesAll(lost []*node) bool {
	return w.catalogued && !slices.ContainsFunc(w.ranges, func(d base.RangeDescriptor) bool {
		if d.Protocol == base.ProtocolChain {
			return !w.survives(&d, lost...)
		}
		gone := 0
		for _, r := range d.Replicas {
			if slices.Contains(lost, w.node(r.Node)) || w.gone(r) || r.Role != base.RoleVoter {
				gone++
			}
		}
		return 2*gone >= len(d.Replicas)
	})
}

// content says whether a replica takes part in its chain and waits for no other.
func (w *World) content(d *base.RangeDescriptor, r base.ReplicaDescriptor) bool {
	n := w.node(r.Node)
	if !n.up {
		return false
	}
	v := n.store.Replica(d.Range)
	return v != nil && v.Replica == r.Replica && v.Place.Epoch == d.ConfigEpoch && v.Place.Active &&
		v.Place.WaitsFor == 0
}

// lateTurns keeps the workers of a node busy with something else, but not its committer and its
// clients. So others know of writes that this node has saved, and its replicas do not know yet that
// it has.
func (m *nemesis) lateTurns(n *node) {
	m.w.count.Late++
	n.late = m.w.between(time.Millisecond, 30*time.Millisecond)
	m.w.tracef("nemesis: node %d's workers are late by %v", n.id, n.late)
	m.later(time.Second, 3*time.Second, func() { n.late = 0 })
}

// chain returns the machine of a chain's replica. Its limits are those of raft.
func (w *World) chain(s replication.Start) (replica.Machine, error) {
	return chain.New(chain.Options{
		Start: s, MaxMessageBytes: w.raft.MaxMessageBytes, MaxInflightMessages: w.raft.MaxInflightMessages,
		MaxInflightBytes: 4 * w.raft.MaxMessageBytes, MaxUncommittedBytes: 16 * w.raft.MaxMessageBytes,
	})
}

// gaveUp says whether a user gave up what a node has of a range.
func (w *World) gaveUp(r base.RangeID, n *node) bool {
	return slices.ContainsFunc(w.ranges, func(d base.RangeDescriptor) bool {
		own, _ := d.ReplicaOn(n.id)
		return d.Range == r && own.Role == base.RoleOrphan
	})
}

// changeChain has placement change the first chain as a user does who accepts that writes may be
// lost: recover n3, or discard n2.
func (s *script) changeChain(a args) (string, error) {
	n, err := s.node(a.at(1))
	if err != nil {
		return "", err
	}
	do := map[string]allocator.ChainVerb{"recover": allocator.RecoverChain, "discard": allocator.DiscardChain}[a.at(0)]
	order := &allocator.ChainOrder{
		Range: s.w.owner(logical("")).Range, Do: do, Nodes: []base.NodeID{n.id}, AcceptDataLoss: true,
	}
	if do == allocator.RecoverChain { // what others applied need not be what the chain applies from now on
		delete(s.w.watch.entries, order.Range)
	}
	var members []string
	s.w.order(&wire.PlacementRequest{ChainOrder: order}, func(reply *wire.PlacementReply, _ error) {
		for _, m := range reply.Chains[0].Members {
			// Whether placement has already begun to add a replacement depends on the timing.
			if m.Role != base.RoleSyncing {
				members = append(members, fmt.Sprintf("n%d %v", m.Node, m.Role))
			}
		}
	})
	s.w.runUntil(s.w.mono().Add(20*time.Second), func() bool { return len(members) > 0 })
	return strings.Join(members, ", "), nil
}

// Chains repeatedly lose all replicas but one, in addition to all other faults. No acknowledged
// write is lost.
func TestChainsSurviveLossOfAllButOneReplica(t *testing.T) {
	tier.Long(t)
	var sum Counts
	for seed := uint64(357); sum.Alone < 2; seed++ {
		if seed == 377 {
			t.Fatalf("chains lost all replicas but one %d times: %+v", sum.Alone, sum)
		}
		cfg := Config{Seed: seed, Faults: 20 * time.Second, Nodes: 5, LoseDisks: true, Protocol: base.ProtocolChain}
		res := simulate(t, cfg)
		sum.add(&res.Counts)
		report(t, cfg, res)
	}
	t.Logf("%+v", sum)
}
