// Package relay masks partial network partitions. If two nodes cannot reach each other, they send
// their messages through a third node. To the layers above, a change of path looks like a broken
// connection that is replaced at once. The package does not interpret the messages.
package relay

import (
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Options configure a Relay.
type Options struct {
	Node    base.NodeID
	Clock   clock.Clock
	Links   transport.Transport // the direct links, which must pass their messages to Relay.Receive
	Handler transport.Handler
	// Nodes returns the members of the cluster, in a stable order.
	Nodes func() []base.NodeID
	// Rerouted reports that the path to a peer has changed, so that messages in flight may be lost.
	Rerouted func(peer base.NodeID)
	// After runs a callback after a delay, without blocking the caller.
	After  func(time.Duration, func())
	Logger *slog.Logger
}

// Relay is a Transport that routes around broken links. It is safe for concurrent use.
type Relay struct {
	opts    Options
	peers   sync.Map    // of *peer, by base.NodeID
	armed   atomic.Bool // a call of checkAll is scheduled
	closed  atomic.Bool
	skipped atomic.Int32 // consecutive checks that were too late to count
}

var _ transport.Transport = (*Relay)(nil)

// path is the way that the messages between two nodes take, in both directions. Either node may
// choose a new one, and both use the newest that they know.
type path struct {
	epoch uint64
	via   base.NodeID // 0 for the direct link
}

func (a path) newerThan(b path) bool {
	if a.epoch != b.epoch {
		return a.epoch > b.epoch
	}
	return a.via > b.via
}

// peer is the state of the path to one other node.
type peer struct {
	id   base.NodeID
	path atomic.Pointer[path] // changed only with mu held

	// Messages only set these flags, so that they need neither a lock nor the clock.
	heard    atomic.Bool // a message has arrived on the path since the last check
	awaiting atomic.Bool // a request was sent after the last check and after the last arrival

	// delivering keeps a call on a new path from overtaking one that has just been accepted.
	delivering sync.Mutex

	mu       sync.Mutex
	silence  silence
	recovery recovery
}

// New returns a Relay that uses the direct links until one of them fails.
func New(o Options) *Relay { return &Relay{opts: o} }

// Close stops the probes.
func (r *Relay) Close() { r.closed.Store(true) }

func (r *Relay) peer(id base.NodeID) *peer {
	p, ok := r.peers.Load(id)
	if !ok {
		fresh := &peer{id: id}
		fresh.path.Store(&path{})
		p, _ = r.peers.LoadOrStore(id, fresh)
	}
	return p.(*peer)
}

// Send implements transport.Transport.
func (r *Relay) Send(to base.NodeID, class transport.Class, msgs ...wire.Message) bool {
	if to == r.opts.Node {
		return false
	}
	p := r.peer(to)
	if len(msgs) > 0 && msgs[0].Reply == nil {
		r.await(p)
	}
	current := *p.path.Load()
	if current.epoch == 0 {
		return r.opts.Links.Send(to, class, msgs...)
	}
	return r.sendOn(current, to, class, wire.EnvelopeData, slices.Clone(msgs))
}

// sendOn puts messages into an envelope, and sends them to the first node of a path.
func (r *Relay) sendOn(
	on path, to base.NodeID, class transport.Class, kind wire.EnvelopeKind, msgs []wire.Message,
) bool {
	envelope := &wire.Envelope{Kind: kind, Class: uint8(class), From: r.opts.Node, To: to, Via: on.via, Epoch: on.epoch}
	for i := range msgs {
		msgs[i].Envelope = envelope
	}
	if on.via != 0 {
		return r.opts.Links.Send(on.via, class, msgs...)
	}
	return r.opts.Links.Send(to, class, msgs...)
}

// probe asks a peer for an echo. If the path has an epoch, the probe also announces it.
func (r *Relay) probe(p *peer, on path, class transport.Class) {
	r.sendOn(on, p.id, class, wire.EnvelopeProbe, make([]wire.Message, 1))
}

// Receive implements transport.Handler for the direct links.
func (r *Relay) Receive(from base.NodeID, msgs []wire.Message) {
	for len(msgs) > 0 {
		n := 1
		for n < len(msgs) && sameEnvelope(msgs[0].Envelope, msgs[n].Envelope) {
			n++
		}
		r.route(from, msgs[:n])
		msgs = msgs[n:]
	}
}

func sameEnvelope(a, b *wire.Envelope) bool {
	if a == nil || b == nil {
		return a == b
	}
	return *a == *b
}

// route accepts or forwards messages with equal envelopes. It drops those that have not taken the
// path that their envelope names, so no message travels more than two links.
func (r *Relay) route(from base.NodeID, msgs []wire.Message) {
	self := r.opts.Node
	switch e := msgs[0].Envelope; {
	case e == nil:
		r.accept(&wire.Envelope{From: from}, msgs)
	case e.From == self, e.From == e.Via, transport.Class(e.Class) >= transport.Classes:
	case e.Via == self && e.From == from:
		r.opts.Links.Send(e.To, transport.Class(e.Class), msgs...)
	case e.To == self && e.Via == from, e.To == self && e.Via == 0 && e.From == from:
		r.accept(e, msgs)
	}
}

// accept handles messages for this node.
func (r *Relay) accept(e *wire.Envelope, msgs []wire.Message) {
	p, taken := r.peer(e.From), path{e.Epoch, e.Via}
	if taken.epoch > 0 && taken.newerThan(*p.path.Load()) {
		r.adopt(p, taken)
	}
	// A probe is no good sign, because its sender may be receiving nothing on this path.
	if taken.via == p.path.Load().via && e.Kind != wire.EnvelopeProbe {
		p.heard.Store(true)
		p.awaiting.Store(false)
	}
	switch e.Kind {
	case wire.EnvelopeProbe:
		r.sendOn(path{via: e.Via}, p.id, transport.Class(e.Class), wire.EnvelopeEcho, make([]wire.Message, 1))
	case wire.EnvelopeEcho:
		p.echoed(e)
		r.arm()
	case wire.EnvelopeData:
		r.deliver(p, taken, msgs)
	}
}

// deliver passes messages to the handler. It drops the calls and replies of an earlier path,
// because later ones may have overtaken them. Replication tolerates any order.
func (r *Relay) deliver(p *peer, taken path, msgs []wire.Message) {
	ordered := msgs[0].Replication == nil
	if ordered {
		p.delivering.Lock()
		defer p.delivering.Unlock()
	}
	if current := *p.path.Load(); current != taken {
		// The peer has missed the announcement of the path, or has restarted.
		r.await(p)
		r.probe(p, current, transport.ClassCalls)
		if ordered {
			return
		}
	}
	r.opts.Handler.Receive(p.id, msgs)
}

// adopt changes the path to a peer, unless the node already knows a newer one.
func (r *Relay) adopt(p *peer, next path) {
	if !p.setPath(next) {
		return
	}
	if next.via == 0 {
		r.opts.Logger.Info("using the direct link to a peer again", "node", p.id)
	} else {
		r.opts.Logger.Warn("the link to a peer is broken; relaying its messages", "node", p.id, "via", next.via)
	}
	r.probe(p, next, transport.ClassCalls)
	r.opts.Rerouted(p.id)
	r.arm()
}

func (p *peer) setPath(next path) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !next.newerThan(*p.path.Load()) {
		return false
	}
	p.path.Store(&next)
	p.silence = silence{}
	p.recovery = recovery{}
	return true
}

// Via returns the node that relays the messages to a peer, or 0 if they take the direct link.
func (r *Relay) Via(id base.NodeID) base.NodeID { return r.peer(id).path.Load().via }

// Detour is a working path around a broken link.
type Detour struct{ Peer, Via base.NodeID }

// Detours lists the peers that this node reaches only through another node.
func (r *Relay) Detours() (list []Detour) {
	for _, id := range r.opts.Nodes() {
		if via := r.Via(id); via != 0 && !r.unreachable(id) {
			list = append(list, Detour{id, via})
		}
	}
	return list
}

// Unreachable lists the peers that did not respond on any path when this node last needed them.
func (r *Relay) Unreachable() (list []base.NodeID) {
	for _, id := range r.opts.Nodes() {
		if r.unreachable(id) {
			list = append(list, id)
		}
	}
	return list
}
