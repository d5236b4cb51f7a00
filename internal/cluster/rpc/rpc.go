// Package rpc carries calls between the nodes of a cluster. It owns the calls of this node
// that wait for an answer, and the answers that wait for room in the transport's queues. Other
// packages register a handler for each method that they answer; a call to the node itself reaches
// the same handler without the network. The package does not know the methods, but one thing:
// whether a method changes the cluster's data, because a caller without an answer must hear that
// the outcome is unknown.
package rpc

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options configure Peers.
type Options struct {
	Node      base.NodeID
	Clock     clock.Clock
	Transport transport.Transport
	// Responses is the share of memory that long answers take from while they arrive. Nil:
	// unbounded.
	Responses *admission.Pool
}

// Done takes the answer to a call, once. The body means nothing if there is an error. Done must
// not block.
type Done func(body []byte, err error)

// Handler answers a call of another node, or of this one, through done. It must not block.
// Methods without a reply leave done alone.
type Handler func(from base.NodeID, c *wire.Call, done Done)

// Peers are the other nodes, as this one asks them and answers them. Safe for concurrent use
// once all handlers are registered.
type Peers struct {
	opts      Options
	handlers  [256]Handler // by method
	replicate func(*replication.Message)
	calls     calls
	responses responseQueue
	stop      chan struct{}
}

// New returns Peers that know no method yet.
func New(o Options) *Peers {
	p := &Peers{opts: o, stop: make(chan struct{})}
	p.calls.pending = make(map[uint64]*call)
	// This life of the node numbers its calls above those of earlier lives, so that an
	// answer that is late by a whole restart is not taken for another's. No life needs a
	// million numbers a millisecond.
	p.calls.last.Store(uint64(max(0, o.Clock.WallMS())) << 20)
	return p
}

// Handle registers the handler of a method. Call it before anything is received or called.
func (p *Peers) Handle(m wire.Method, h Handler) { p.handlers[m] = h }

// HandleReplication registers the function that takes the messages between the replicas of a
// range. Call it before anything is received.
func (p *Peers) HandleReplication(f func(*replication.Message)) { p.replicate = f }

// Start begins to expire calls on a goroutine of its own, until Close. A simulator calls
// Expire instead.
func (p *Peers) Start() { go p.run() }

func (p *Peers) run() {
	t := time.NewTicker(50 * time.Millisecond)
	defer t.Stop()
	for {
		select {
		case <-p.stop:
			return
		case <-t.C:
			p.Expire()
		}
	}
}

// Expire ends calls whose time ran out, and offers answers that found no room before to the
// transport again.
func (p *Peers) Expire() {
	now := p.opts.Clock.Mono()
	p.calls.expire(now)
	p.responses.resend(p.opts.Transport, now)
}

// Close ends all calls under way; later ones fail. Call it once.
func (p *Peers) Close() {
	close(p.stop)
	p.calls.close()
}

// Number returns a number that neither this life of the node nor an earlier one has used, for
// a call or anything else that other nodes know by number.
func (p *Peers) Number() uint64 { return p.calls.last.Add(1) }

// Call asks a node, this one included, and gives the answer to done. The error is Unavailable
// if the node did not carry out the call, or if trying again does no harm; UnknownOutcome if the
// node may have changed the cluster's data.
func (p *Peers) Call(to base.NodeID, m wire.Method, r base.RangeID, body []byte, timeout time.Duration, done Done) {
	p.call(transport.ClassCalls, to, m, r, body, timeout, done)
}

// CallBulk is Call for bodies of megabytes, which must not hold up others.
func (p *Peers) CallBulk(to base.NodeID, m wire.Method, r base.RangeID, body []byte, timeout time.Duration, done Done) {
	p.call(transport.ClassBulk, to, m, r, body, timeout, done)
}

func (p *Peers) call(
	class transport.Class, to base.NodeID, m wire.Method, r base.RangeID, body []byte, timeout time.Duration, done Done,
) {
	c := &wire.Call{Method: m, Range: r, Body: body, TimeoutMS: uint32(max(1, timeout.Milliseconds()))}
	if to == p.opts.Node {
		p.handle(to, c, done)
		return
	}
	msg := wire.Message{Call: c}
	if n := wire.Size(&msg); n > transport.MaxMessage {
		done(nil, TooLarge(n))
		return
	}
	if !p.calls.begin(c, to, p.opts.Clock.Coarse().Add(timeout+callGrace), done) {
		done(nil, fault.New(fault.Stopped, "node %d is shutting down", p.opts.Node))
		return
	}
	if !p.opts.Transport.Send(to, class, msg) && p.calls.take(to, c.ID) != nil {
		done(nil, notSent(to))
	}
}

// Receive implements transport.Handler.
func (p *Peers) Receive(from base.NodeID, msgs []wire.Message) {
	for i := range msgs {
		switch m := &msgs[i]; {
		case m.Replication != nil:
			m.Replication.Node = from
			p.replicate(m.Replication)
		case m.Call != nil:
			p.handle(from, m.Call, p.replier(from, m.Call))
		case m.Reply != nil && m.Reply.Total != 0:
			p.part(from, m.Reply)
		case m.Reply != nil:
			p.calls.reply(from, m.Reply)
		}
	}
}

func (p *Peers) handle(from base.NodeID, c *wire.Call, done Done) {
	if h := p.handlers[c.Method]; h != nil {
		h(from, c, done)
		return
	}
	done(nil, fault.New(fault.Unimplemented, "node %d does not know method %d", p.opts.Node, c.Method).
		WithRemedy("run the same version on every node"))
}

// Deadline returns until when the caller of a call that has just come waits; 0: without limit.
func (p *Peers) Deadline(c *wire.Call) clock.Mono {
	if c.TimeoutMS == 0 {
		return 0
	}
	return p.opts.Clock.Coarse().Add(time.Duration(c.TimeoutMS) * time.Millisecond)
}

// Lost tells that the connection to a node broke: calls to it get no answer.
func (p *Peers) Lost(n base.NodeID) {
	for _, c := range p.calls.takeAll(func(c *call) bool { return c.to == n }) {
		c.end(nil, c.lost("went away"))
	}
}

// Unsent tells that messages to a node were dropped from the transport's queue. Only the
// calls among them surely were not sent: another, which is about to be queued, may still be.
func (p *Peers) Unsent(n base.NodeID, msgs []wire.Message) {
	for i := range msgs {
		if m := msgs[i].Call; m != nil {
			if c := p.calls.take(n, m.ID); c != nil {
				c.end(nil, notSent(n))
			}
		}
	}
}

// TooLarge returns the error of a request that is longer than a message between nodes may be.
func TooLarge(bytes int) *fault.Error {
	return fault.New(fault.TooLarge, "a request of %d bytes is above the limit of %d between nodes",
		bytes, transport.MaxMessage).
		WithRemedy("split the request")
}

func notSent(to base.NodeID) *fault.Error {
	return fault.New(fault.Unavailable, "node %d cannot be reached, or too much is queued for it", to)
}
