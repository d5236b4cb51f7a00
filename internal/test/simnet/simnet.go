// Package simnet is a simulated network for tests. It delays, drops, duplicates and reorders
// messages deterministically, on a manual clock.
package simnet

import (
	"container/heap"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Faults specifies how the link from one node to another fails. Probabilities are between 0 and 1
// and apply to each message.
type Faults struct {
	Delay     time.Duration // delay of every message; at least a nanosecond
	Jitter    time.Duration // maximum random delay that is added to Delay
	Loss      float64
	Duplicate float64 // probability that a message arrives a second time, with a separate delay
	Reorder   float64 // probability that a message may overtake earlier ones of its class
	Cut       bool    // all messages are lost
	Capacity  int     // maximum number of messages of a class in flight; 0 means no limit
}

// Network is a simulated network in memory. It is single-threaded: messages move only in Step
// and DeliverUntil. The same seed and the same calls lead to the same deliveries in the same
// order. Every message is encoded and decoded.
type Network struct {
	rand     transport.Rand
	clock    *clock.Manual
	nodes    map[base.NodeID]*Endpoint
	defaults Faults
	faults   map[route]Faults
	channels map[channel]*channelState
	parts    map[base.NodeID]int // the partition of each node; nodes in different ones cannot communicate
	seq      uint64
	pending  packets
	trace    func(TraceEvent)
}

// route is the connection from one node to another, in one direction.
type route struct{ from, to base.NodeID }

// channel is one message class on one route. It delivers messages in FIFO order.
type channel struct {
	route
	class transport.Class
}

type channelState struct {
	last  clock.Mono // arrival time of the last message that was not reordered
	count int        // number of messages in flight
}

// New returns a network without nodes. By default its links deliver after a nanosecond.
func New(rand transport.Rand, c *clock.Manual) *Network {
	return &Network{
		rand: rand, clock: c,
		nodes:    make(map[base.NodeID]*Endpoint),
		faults:   make(map[route]Faults),
		channels: make(map[channel]*channelState),
	}
}

// Endpoint is the Transport of a node, from Attach until the node goes down.
type Endpoint struct {
	net     *Network
	node    base.NodeID
	handler transport.Handler
}

var _ transport.Transport = (*Endpoint)(nil)

// Attach connects a node and returns its transport. If the node is already connected, its previous
// endpoint goes down.
func (n *Network) Attach(node base.NodeID, h transport.Handler) *Endpoint {
	e := &Endpoint{net: n, node: node, handler: h}
	n.nodes[node] = e
	return e
}

// Down disconnects a node. Its endpoint rejects further sends, and messages in flight to it are
// lost, even if the node is attached again before they would have arrived.
func (n *Network) Down(node base.NodeID) { delete(n.nodes, node) }

// SetDefault sets the faults of all routes without faults of their own.
func (n *Network) SetDefault(f Faults) { n.defaults = f }

// SetFaults sets the faults of the route from one node to another.
func (n *Network) SetFaults(from, to base.NodeID, f Faults) { n.faults[route{from, to}] = f }

// Faults returns the faults of a route.
func (n *Network) Faults(from, to base.NodeID) Faults {
	if f, ok := n.faults[route{from, to}]; ok {
		return f
	}
	return n.defaults
}

// Cut cuts the route from one node to another, in this direction only. Messages in flight still
// arrive.
func (n *Network) Cut(from, to base.NodeID) {
	f := n.Faults(from, to)
	f.Cut = true
	n.SetFaults(from, to, f)
}

// Partition cuts all routes between nodes in different parts. Nodes that are in none of the parts
// form one additional part. It replaces any earlier partition.
func (n *Network) Partition(parts ...[]base.NodeID) {
	n.parts = make(map[base.NodeID]int)
	for i, part := range parts {
		for _, node := range part {
			n.parts[node] = i + 1
		}
	}
}

// Heal ends the partition and gives all routes the default faults.
func (n *Network) Heal() {
	n.parts = nil
	clear(n.faults)
}

// Send implements Transport. It does not report that a node is down or cut off: the messages
// are lost.
func (e *Endpoint) Send(to base.NodeID, class transport.Class, msgs ...wire.Message) bool {
	n := e.net
	if n.nodes[e.node] != e || to == e.node || class >= transport.Classes {
		return false
	}
	for i := range msgs {
		if wire.Size(&msgs[i]) > transport.MaxMessage {
			return false
		}
	}
	l := channel{route{e.node, to}, class}
	f := n.Faults(e.node, to)
	if s := n.stateOf(l); f.Capacity > 0 && s.count > 0 && s.count+len(msgs) > f.Capacity {
		n.record(TraceRefused, &packet{channel: l, seq: n.seq}, nil)
		return false
	}
	for i := range msgs {
		n.send(l, &f, &msgs[i])
	}
	return true
}

func (n *Network) stateOf(l channel) *channelState {
	s := n.channels[l]
	if s == nil {
		s = &channelState{}
		n.channels[l] = s
	}
	return s
}

// send applies the faults to a message, and schedules its delivery unless it is lost.
func (n *Network) send(l channel, f *Faults, m *wire.Message) {
	p := &packet{channel: l, frame: wire.AppendFrame(nil, []wire.Message{*m}), target: n.nodes[l.to]}
	p.seq = n.nextSeq()
	n.record(TraceSent, p, m)
	if f.Cut || n.parts[l.from] != n.parts[l.to] || n.chance(f.Loss) {
		n.record(TraceLost, p, m)
		return
	}
	n.schedule(p, f)
	if n.chance(f.Duplicate) {
		again := *p
		again.frame = slices.Clone(p.frame)
		again.seq = n.nextSeq()
		n.record(TraceDuplicated, &again, m)
		n.schedule(&again, f)
	}
}

func (n *Network) nextSeq() uint64 {
	n.seq++
	return n.seq
}

func (n *Network) schedule(p *packet, f *Faults) {
	delay := max(f.Delay, 1)
	if f.Jitter > 0 {
		delay += time.Duration(n.rand.Uint64() % uint64(f.Jitter))
	}
	s := n.stateOf(p.channel)
	p.at = n.clock.Mono().Add(delay)
	if !n.chance(f.Reorder) {
		p.at = max(p.at, s.last)
		s.last = p.at
	}
	s.count++
	heap.Push(&n.pending, p)
}

// chance returns true with probability p. It draws a random number only if p is above
// 0.
func (n *Network) chance(p float64) bool {
	return p > 0 && float64(n.rand.Uint64()>>11)/(1<<53) < p
}

// Next returns when the next message arrives. ok is false if no message is in flight.
func (n *Network) Next() (at clock.Mono, ok bool) {
	if len(n.pending) == 0 {
		return 0, false
	}
	return n.pending[0].at, true
}

// Step delivers the next message, after advancing the clock to its arrival time if necessary. It
// returns false if no message is in flight.
func (n *Network) Step() bool {
	if len(n.pending) == 0 {
		return false
	}
	p := heap.Pop(&n.pending).(*packet)
	n.channels[p.channel].count--
	n.advance(p.at)
	msgs, err := wire.DecodeMessages(p.frame)
	if err != nil {
		invariant.Violated("cannot decode a frame that was just encoded: %v", err)
	}
	if p.target == nil || n.nodes[p.to] != p.target {
		n.record(TraceLost, p, &msgs[0])
		return true
	}
	n.record(TraceDelivered, p, &msgs[0])
	p.target.handler.Receive(p.from, msgs)
	return true
}

// DeliverUntil delivers all messages that arrive up to now, in order, and sets the clock to
// now.
func (n *Network) DeliverUntil(now clock.Mono) {
	for len(n.pending) > 0 && n.pending[0].at <= now {
		n.Step()
	}
	n.advance(now)
}

func (n *Network) advance(to clock.Mono) {
	if d := to.Sub(n.clock.Mono()); d > 0 {
		n.clock.Advance(d)
	}
}

// packet is a message in flight.
type packet struct {
	channel
	at     clock.Mono
	seq    uint64
	frame  []byte
	target *Endpoint // the endpoint of the receiver when the message was sent
}

// packets is a heap, ordered by arrival and then by sequence.
type packets []*packet

func (h packets) Len() int      { return len(h) }
func (h packets) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h packets) Less(i, j int) bool {
	if h[i].at != h[j].at {
		return h[i].at < h[j].at
	}
	return h[i].seq < h[j].seq
}

// Push implements heap.Interface.
func (h *packets) Push(x any) { *h = append(*h, x.(*packet)) }

// Pop implements heap.Interface.
func (h *packets) Pop() any {
	old := *h
	p := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	return p
}
