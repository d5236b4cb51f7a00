package simtest

import (
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/relay"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/simnet"
)

// There are two networks, because classes have different faults. Over TCP no message arrives
// twice and a class keeps its order, and calls rely on that. Replication works with any fault.

func (w *World) buildNetwork() {
	w.repl = simnet.New(rand.NewPCG(w.cfg.Seed, 2), w.now)
	w.calls = simnet.New(rand.NewPCG(w.cfg.Seed, 3), w.now)
	newest := make(map[[3]int]uint64) // sequence number of the newest message that arrived, by lane
	w.repl.Trace(func(e simnet.TraceEvent) {
		w.traceMessage(e)
		switch lane := [3]int{int(e.From), int(e.To), int(e.Class)}; e.Kind {
		case simnet.TraceLost:
			w.count.Lost++
		case simnet.TraceDuplicated:
			w.count.Duplicated++
		case simnet.TraceDelivered:
			if e.Seq < newest[lane] {
				w.count.Overtaken++
			}
			newest[lane] = max(e.Seq, newest[lane])
		}
	})
	w.lost = make(map[[2]base.NodeID]bool)
	w.calls.Trace(func(e simnet.TraceEvent) {
		w.traceMessage(e)
		if e.Kind == simnet.TraceLost && !w.cfg.Liveness {
			w.peerLost(e.From, e.To)
			w.peerLost(e.To, e.From)
		}
	})
	w.goodNetwork()
}

// peerLost tells a node, a little later, that its connection to another one broke. Over TCP,
// calls are lost only together with their connection.
func (w *World) peerLost(n, peer base.NodeID) {
	link := [2]base.NodeID{n, peer}
	if w.lost[link] {
		return
	}
	w.lost[link] = true
	w.count.Reset++
	w.after(w.between(time.Millisecond, 500*time.Millisecond), func() {
		delete(w.lost, link)
		node := w.node(n)
		node.deliver(func() {
			if node.relay.Via(peer) == 0 {
				node.peers.Lost(peer)
			}
		})
	})
}

// peerGone tells all other nodes, a little later, that the process of a node has ended: their
// connections are refused. Sometimes there is another reason.
func (w *World) peerGone(gone *node) {
	for _, n := range w.nodes {
		if n == gone {
			continue
		}
		w.after(w.between(25*time.Millisecond, 150*time.Millisecond), func() {
			n.deliver(func() { n.store.PeerGone(gone.id) })
		})
	}
	w.count.Gone++
}

func (w *World) goodNetwork() {
	good := simnet.Faults{Delay: 100 * time.Microsecond, Jitter: 600 * time.Microsecond}
	w.repl.SetDefault(good)
	w.calls.SetDefault(good)
}

func (w *World) healNetwork() {
	w.repl.Heal()
	w.calls.Heal()
	w.goodNetwork()
}

// badNetwork makes every link delay and lose messages, and also repeat and reorder them where
// that is allowed.
func (w *World) badNetwork() simnet.Faults {
	f := simnet.Faults{
		Delay:  w.between(100*time.Microsecond, 20*time.Millisecond),
		Jitter: w.between(time.Millisecond, 60*time.Millisecond),
		Loss:   w.rng.Float64() * 0.2,
	}
	w.calls.SetDefault(f)
	f.Duplicate, f.Reorder = w.rng.Float64()*0.3, w.rng.Float64()*0.3
	w.repl.SetDefault(f)
	return f
}

func (w *World) partition(part []base.NodeID) {
	w.repl.Partition(part)
	w.calls.Partition(part)
	w.cfg.Mutation.partitioned(w, part)
}

func (w *World) cut(from, to base.NodeID) {
	w.repl.Cut(from, to)
	w.calls.Cut(from, to)
}

// newRelay returns the layer between a process's port and its RPCs. Scripts and mutations rely
// on their cuts, so their nodes do not route around them.
func (n *node) newRelay() *relay.Relay {
	return relay.New(relay.Options{
		Node: n.id, Clock: &n.clock, Links: n.net, Handler: peersOf{n}, Logger: n.w.logger(n.id),
		Nodes: func() (ids []base.NodeID) {
			scripted := n.w.cfg.Small || n.w.cfg.Mutation != nil || (n.w.cfg.Sleeps && !n.w.cfg.Liveness)
			if scripted {
				return nil
			}
			for _, other := range n.w.nodes {
				ids = append(ids, other.id)
			}
			return ids
		},
		Rerouted: func(peer base.NodeID) { n.peers.Lost(peer) },
		After:    func(d time.Duration, f func()) { n.afterFunc(d, f) },
	})
}

type peersOf struct{ n *node }

// Receive implements transport.Handler.
func (h peersOf) Receive(from base.NodeID, msgs []wire.Message) { h.n.peers.Receive(from, msgs) }

// port connects a process to the networks.
type port struct {
	n           *node
	repl, calls *simnet.Endpoint
}

type handler struct{ n *node }

// Receive implements transport.Handler.
func (h handler) Receive(from base.NodeID, msgs []wire.Message) { h.n.receive(from, msgs) }

func (w *World) attach(n *node) *port {
	return &port{n: n, repl: w.repl.Attach(n.id, handler{n}), calls: w.calls.Attach(n.id, handler{n})}
}

func (w *World) detach(n *node) {
	w.repl.Down(n.id)
	w.calls.Down(n.id)
}

// Send implements transport.Transport. The process may die before each message.
func (p *port) Send(to base.NodeID, class transport.Class, msgs ...wire.Message) bool {
	e := p.calls
	// Urgent replication messages, such as acknowledgements, take the control connection.
	replicates := class == transport.ClassReplication || (class == transport.ClassControl && msgs[0].Replication != nil)
	if replicates {
		e = p.repl
	}
	if !replicates || msgs[0].Replication == nil {
		p.n.point("send call")
		return e.Send(to, class, msgs...)
	}
	ok := true
	for i := range msgs {
		m := msgs[i].Replication
		if m.Range == base.SystemRange {
			p.n.w.systemMessages++
		} else {
			p.n.w.dataMessages++
		}
		p.n.point("send " + replicationName(m) + " " + rangeNames[m.Range])
		ok = e.Send(to, class, msgs[i]) && ok
	}
	return ok
}

// replicationName returns a name for the type of a replication message, if the type is important. A
// body of raft's begins with the type.
func replicationName(m *replication.Message) string {
	if len(m.Body) == 0 {
		return ""
	}
	return map[byte]string{
		3: "append", 4: "ack", 5: "candidacy", 6: "vote", 7: "snapshot", 8: "heartbeat", 9: "heartbeat answer",
	}[m.Body[0]]
}

// rangeNames are the names of the ranges.
var rangeNames = map[base.RangeID]string{
	base.SystemRange: "system", base.DefaultRange: "keys", rangeOf(0): "events", rangeOf(partsPerRange): "events2",
}

// layout returns the ranges of a cluster of n nodes. Each has three replicas, and they are
// spread over the nodes.
func layout(n int) []base.RangeDescriptor {
	at := func(d base.RangeDescriptor, first int) base.RangeDescriptor {
		d.SpanEpoch, d.ConfigEpoch, d.Protocol = 1, 1, base.ProtocolRaft
		for i := range min(3, n) {
			node := base.NodeID((first+i)%n + 1)
			d.Replicas = append(d.Replicas,
				base.ReplicaDescriptor{Node: node, Replica: base.ReplicaID(i + 1), Role: base.RoleVoter})
		}
		d.NextReplica = base.ReplicaID(len(d.Replicas) + 1)
		return d
	}
	return []base.RangeDescriptor{
		at(systemRange, 0), at(keyRange, 1), at(topicRange(0), 2), at(topicRange(1), 3),
	}
}

func (w *World) systemNodes() []base.NodeID {
	var ids []base.NodeID
	for _, r := range w.ranges[0].Replicas {
		ids = append(ids, r.Node)
	}
	return ids
}

// nodesOf returns the nodes with a replica of a range.
func (w *World) nodesOf(r base.RangeID) []base.NodeID {
	var ids []base.NodeID
	for _, rep := range w.absorbed[r].Replicas {
		ids = append(ids, rep.Node)
	}
	for i := range w.ranges {
		if w.ranges[i].Range == r {
			for _, rep := range w.ranges[i].Replicas {
				ids = append(ids, rep.Node)
			}
		}
	}
	return ids
}
