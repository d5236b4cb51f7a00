package rpc

import (
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// partSize is the longest body that an answer carries whole. A longer one goes in parts of
// this size, as bulk, so that it does not delay urgent messages.
const partSize = 1 << 20

// maxQueuedResponseBytes is how many bytes of answers may wait for room in the transport's queues.
// One alone may be larger.
const maxQueuedResponseBytes = 64 << 20

// responseOverheadBytes is about the memory that an answer takes besides its body.
const responseOverheadBytes = 512

// responseQueue are the answers that the transport did not take. They are offered again until their
// callers wait no longer.
type responseQueue struct {
	mu    sync.Mutex
	list  []*response
	bytes int
}

// response is an answer on its way to its caller.
type response struct {
	to    base.NodeID
	class transport.Class
	msgs  []wire.Message
	bytes int
	until clock.Mono
}

// replier returns the function that sends the answer of a call back to its caller.
func (p *Peers) replier(to base.NodeID, c *wire.Call) Done {
	id, method, until := c.ID, c.Method, p.Deadline(c) // the call's body is not kept
	return func(body []byte, err error) {
		if err == nil && len(body) > wire.MaxBody {
			err = responseTooLarge(method, len(body))
		}
		r := &wire.Reply{ID: id, Body: body}
		if err != nil {
			r.Body, r.Fault = nil, fault.As(err)
		}
		class, msgs := inParts(r)
		if !p.opts.Transport.Send(to, class, msgs...) {
			p.responses.keep(&response{to: to, class: class, msgs: msgs, bytes: responseOverheadBytes + len(r.Body), until: until})
		}
	}
}

// responseTooLarge is the error of a call whose answer is longer than any may be.
func responseTooLarge(m wire.Method, bytes int) *fault.Error {
	kind, done := fault.TooLarge, ""
	if mutates(m) {
		kind, done = fault.UnknownOutcome, "what was asked for was done, but "
	}
	return fault.New(kind, "%sthe answer of %d bytes is above the limit of %d", done, bytes, wire.MaxBody).
		WithRemedy("ask for less at once")
}

// inParts cuts an answer into messages, and says in which class they go.
func inParts(r *wire.Reply) (transport.Class, []wire.Message) {
	if len(r.Body) <= partSize || r.Fault != nil {
		return transport.ClassCalls, []wire.Message{{Reply: r}}
	}
	var msgs []wire.Message
	for at := 0; at < len(r.Body); at += partSize {
		part := r.Body[at:min(at+partSize, len(r.Body))]
		msgs = append(msgs, wire.Message{Reply: &wire.Reply{
			ID: r.ID, Body: part, Offset: uint64(at), Total: uint64(len(r.Body))}})
	}
	return transport.ClassBulk, msgs
}

// keep keeps an answer, if there is room. Else its caller hears that its time is over.
func (b *responseQueue) keep(a *response) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.bytes > 0 && b.bytes+a.bytes > maxQueuedResponseBytes {
		return
	}
	b.list = append(b.list, a)
	b.bytes += a.bytes
}

// resend offers the answers that wait to the transport.
func (b *responseQueue) resend(t transport.Transport, now clock.Mono) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.list = slices.DeleteFunc(b.list, func(a *response) bool {
		over := a.until != 0 && a.until.Add(callGrace) <= now
		if !over && !t.Send(a.to, a.class, a.msgs...) {
			return false
		}
		b.bytes -= a.bytes
		return true
	})
}

// partTimeout is how long the next part of an answer may take.
const partTimeout = 5 * time.Second

// parts are the parts of a long answer that have come.
type parts struct {
	body  []byte
	total uint64          // 0 before the first part
	held  *admission.Pool // the whole answer's size is taken from it
}

// begin takes memory for the whole answer; false if there is none.
func (x *parts) begin(share *admission.Pool, total uint64) bool {
	if !share.Take(int(total)) {
		return false
	}
	x.held, x.total = share, total
	return true
}

// free gives back the memory that the answer holds.
func (x *parts) free() {
	x.held.Put(int(x.total))
	*x = parts{}
}

// part takes a part of an answer, and ends the call with the last.
func (p *Peers) part(from base.NodeID, m *wire.Reply) {
	b := &p.calls
	b.mu.Lock()
	c := b.pending[m.ID]
	if c == nil || c.to != from {
		b.mu.Unlock()
		return // too late
	}
	var err error
	switch x := &c.parts; {
	case x.total == 0 && !x.begin(p.opts.Responses, m.Total):
		err = c.noMemory(p.opts.Node, m.Total)
	case m.Offset != uint64(len(x.body)) || m.Total != x.total:
		err = c.lost("answered, and a part of its answer was lost")
	default:
		x.body = append(x.body, m.Body...)
		c.until = max(c.until, p.opts.Clock.Coarse().Add(partTimeout))
		if uint64(len(x.body)) < x.total {
			b.mu.Unlock()
			return
		}
	}
	delete(b.pending, c.id)
	b.mu.Unlock()
	if err != nil {
		c.end(nil, err)
		return
	}
	c.end(c.parts.body, nil)
}

// noMemory is the error of a call whose answer finds no memory here.
func (c *call) noMemory(here base.NodeID, bytes uint64) *fault.Error {
	const text = "node %d has no memory for the answer of %d MiB"
	if mutates(c.method) {
		return fault.New(fault.UnknownOutcome, "what was asked for was done, but "+text, here, bytes>>20).
			WithRemedy("read back what you need, and ask for smaller answers")
	}
	return fault.New(fault.Busy, text, here, bytes>>20).
		WithRemedy("read with a limit, page by page, or give the node more memory with --memory")
}
