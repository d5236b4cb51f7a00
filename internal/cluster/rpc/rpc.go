// Package rpc implements request-response calls between the nodes of a cluster. It tracks this
// node's pending calls, and holds responses while the transport's queues are full. Other packages
// register a handler for each method that they serve. A call to the local node invokes the handler
// directly.
//
// The package knows only one thing about each method: whether it changes the cluster's data. If a
// call that changes data gets no response, it fails with an unknown outcome.
package rpc

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options configure Peers.
type Options struct {
	Node      base.NodeID
	Clock     clock.Clock
	Transport transport.Transport
	// Responses is the memory pool for reassembling responses that arrive in parts. Nil means no
	// limit.
	Responses *admission.Pool
	// Tracer creates a span for each traced call from another node. Nil turns that off.
	Tracer trace.Tracer
}

// Done receives the response to a call. It is called once and must not block. If err is not nil,
// body must be ignored.
type Done func(body []byte, err error)

// Handler serves a call from another node or from this one, and responds through done. It must not
// block. Handlers of one-way methods never call done.
type Handler func(from base.NodeID, c *wire.Call, done Done)

// Peers is a node's RPC client and server. It is safe for concurrent use once all handlers are
// registered.
type Peers struct {
	opts      Options
	handlers  [256]Handler // indexed by method
	replicate func(*replication.Message)
	calls     calls
	responses responseQueue
	stop      chan struct{}
	// wake tells the goroutine of Start that a call or a response may be pending.
	wake chan struct{}
}

// New returns a Peers without the handlers of other packages.
func New(o Options) *Peers {
	p := &Peers{opts: o, stop: make(chan struct{}), wake: make(chan struct{}, 1)}
	p.calls.pending = make(map[uint64]*call)
	p.calls.arrived = make(map[base.NodeID]arrivals)
	p.Handle(wire.MethodQueued, p.handleQueued)
	// Start the call IDs at a value derived from the wall clock, so that they exceed all IDs used
	// before a restart. A delayed response to an old call then cannot match a new call. The start
	// value grows by about a million per millisecond, and no process uses up IDs that fast.
	p.calls.last.Store(uint64(max(0, o.Clock.WallMS())) << 20)
	return p
}

// Handle registers the handler for a method. Call it before any message is received or any call is
// made.
func (p *Peers) Handle(m wire.Method, h Handler) { p.handlers[m] = h }

// HandleReplication registers the handler for replication messages. Call it before any message is
// received.
func (p *Peers) HandleReplication(f func(*replication.Message)) { p.replicate = f }

// Start runs a goroutine that calls Expire periodically while calls or responses are pending, until
// Close. The simulator calls Expire directly instead.
func (p *Peers) Start() { go p.run() }

func (p *Peers) run() {
	for {
		var tick <-chan time.Time
		wake := p.wake
		if p.calls.any() || p.responses.any() {
			tick, wake = time.After(50*time.Millisecond), nil
		}
		select {
		case <-p.stop:
			return
		case <-wake:
		case <-tick:
			p.Expire()
		}
	}
}

func (p *Peers) notePending() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// Expire fails the calls whose deadline has passed, and resends the responses that the transport
// rejected earlier.
func (p *Peers) Expire() {
	now := p.opts.Clock.Mono()
	p.calls.prolongInTransit(now)
	p.calls.expire(now)
	p.responses.resend(p.opts.Transport, now)
}

// Close fails all pending and future calls. Call it only once.
func (p *Peers) Close() {
	close(p.stop)
	p.calls.close()
}

// Number returns an ID that this node has never used, not even before a restart. Use it to identify
// calls, sessions, and anything else that other nodes refer to.
func (p *Peers) Number() uint64 { return p.calls.last.Add(1) }

// Call invokes a method on a node, which may be the local node, and passes the response to done. If
// no response arrives, done receives one of these errors:
//   - UnknownOutcome, if the call may have changed the cluster's data.
//   - Unavailable, if the call was not executed or is safe to retry.
func (p *Peers) Call(to base.NodeID, m wire.Method, r base.RangeID, body []byte, timeout time.Duration, done Done) {
	p.CallTraced(nil, to, m, r, body, timeout, done)
}

// CallTraced is like Call, but the other node continues the given trace, which may be nil.
func (p *Peers) CallTraced(
	t *wire.Trace, to base.NodeID, m wire.Method, r base.RangeID, body []byte, timeout time.Duration, done Done,
) {
	p.call(transport.ClassCalls, to, &wire.Call{Method: m, Range: r, Body: body, Trace: t}, timeout, nil, done)
}

// CallBulk is like Call, but sends the request as bulk traffic, so that a body of megabytes does
// not delay other messages.
func (p *Peers) CallBulk(to base.NodeID, m wire.Method, r base.RangeID, body []byte, timeout time.Duration, done Done) {
	p.call(transport.ClassBulk, to, &wire.Call{Method: m, Range: r, Body: body}, timeout, nil, done)
}

func (p *Peers) call(
	class transport.Class, to base.NodeID, c *wire.Call, timeout time.Duration, queued Queued, done Done,
) {
	c.TimeoutMS = uint32(max(1, timeout.Milliseconds()))
	if to == p.opts.Node {
		p.handle(to, c, done)
		return
	}
	msg := wire.Message{Call: c}
	if n := wire.Size(&msg); n > transport.MaxMessage {
		done(nil, TooLarge(n))
		return
	}
	now := p.opts.Clock.Coarse()
	pending := &call{
		to: to, method: c.Method, class: class, queued: queued, done: done,
		sent: now, until: now.Add(timeout + callGrace),
	}
	if !p.calls.begin(pending) {
		done(nil, fault.New(fault.Stopped, "node %d is shutting down", p.opts.Node))
		return
	}
	c.ID = pending.id
	p.notePending()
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
			p.handle(from, m.Call, p.traced(m.Call, p.replier(from, m.Call)))
		case m.Reply != nil && m.Reply.Total != 0:
			p.part(from, m.Reply)
		case m.Reply != nil:
			p.calls.reply(from, m.Reply)
		}
	}
}

// traced starts the span of a call from another node, and returns a Done that also ends it.
func (p *Peers) traced(c *wire.Call, done Done) Done {
	if c.Trace == nil || p.opts.Tracer == nil {
		return done
	}
	parent := trace.NewSpanContext(trace.SpanContextConfig{
		TraceID: c.Trace.TraceID, SpanID: c.Trace.SpanID, TraceFlags: trace.FlagsSampled,
	})
	_, span := p.opts.Tracer.Start(trace.ContextWithRemoteSpanContext(context.Background(), parent),
		"peer "+c.Method.Name(), trace.WithSpanKind(trace.SpanKindServer),
		trace.WithAttributes(spans.Method.String(c.Method.Name()), spans.Range.Int64(int64(c.Range))))
	return func(body []byte, err error) {
		spans.End(span, err)
		done(body, err)
	}
}

func (p *Peers) handle(from base.NodeID, c *wire.Call, done Done) {
	if h := p.handlers[c.Method]; h != nil {
		h(from, c, done)
		return
	}
	done(nil, fault.New(fault.Unimplemented, "node %d does not support RPC method %d", p.opts.Node, c.Method).
		WithRemedy("run the same version on every node"))
}

// Deadline converts the timeout of a call that has just arrived to a local deadline. It returns 0
// if the call has no timeout.
func (p *Peers) Deadline(c *wire.Call) clock.Mono {
	if c.TimeoutMS == 0 {
		return 0
	}
	return p.opts.Clock.Coarse().Add(time.Duration(c.TimeoutMS) * time.Millisecond)
}

// Lost fails all pending calls to a node after the connection to it has broken.
func (p *Peers) Lost(n base.NodeID) {
	for _, c := range p.calls.takeAll(func(c *call) bool { return c.to == n }) {
		c.end(nil, c.lost("disconnected"))
	}
}

// Unsent handles messages that the transport dropped from its queue for node n. The calls in those
// messages fail with an error that says that they were never sent. Other pending calls to the node
// do not fail, because their messages may be queued later and still be sent.
func (p *Peers) Unsent(n base.NodeID, msgs []wire.Message) {
	for i := range msgs {
		if e := msgs[i].Envelope; e != nil && e.From != p.opts.Node {
			continue // The ID of a relayed call may equal that of one of this node's own calls.
		}
		if m := msgs[i].Call; m != nil {
			if c := p.calls.take(n, m.ID); c != nil {
				c.end(nil, notSent(n))
			}
		}
	}
}

// TooLarge returns the error for a request that exceeds the maximum message size between nodes.
func TooLarge(bytes int) *fault.Error {
	return fault.New(fault.TooLarge, "a request of %d bytes exceeds the limit of %d bytes for messages between nodes",
		bytes, transport.MaxMessage).
		WithRemedy("split the request into smaller ones")
}

func notSent(to base.NodeID) *fault.Error {
	return fault.New(fault.Unavailable, "node %d cannot be reached, or its send queue is full", to)
}
