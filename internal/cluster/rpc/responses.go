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

// partSize is the largest response body that is sent as one message. Larger bodies are split into
// parts of this size and sent as bulk traffic, so that they do not delay urgent messages.
const partSize = 1 << 20

// maxQueuedResponseBytes limits the total size of the responses that wait for space in the
// transport's queues. A larger response is accepted if no other response is waiting.
const maxQueuedResponseBytes = 64 << 20

// responseOverheadBytes estimates the memory that a queued response uses in addition to its body.
const responseOverheadBytes = 512

// responseQueue holds the responses that the transport rejected because its queues were full. They
// are resent until their callers' deadlines pass.
type responseQueue struct {
	mu    sync.Mutex
	list  []*response
	bytes int
}

// response is an encoded response that is waiting to be resent.
type response struct {
	to    base.NodeID
	class transport.Class
	msgs  []wire.Message
	bytes int
	until clock.Mono
}

// replier returns the function that sends a call's response to the calling node.
func (p *Peers) replier(to base.NodeID, c *wire.Call) Done {
	// copy the fields, so that the closure does not keep c.Body in memory
	id, method, until := c.ID, c.Method, p.Deadline(c)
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
			p.responses.keep(&response{
				to: to, class: class, msgs: msgs, bytes: responseOverheadBytes + len(r.Body), until: until,
			})
			p.notePending()
		}
	}
}

// responseTooLarge returns the error for a call whose response exceeds wire.MaxBody.
func responseTooLarge(m wire.Method, bytes int) *fault.Error {
	kind, done := fault.TooLarge, ""
	if mutates(m) {
		kind, done = fault.UnknownOutcome, "the operation was executed, but "
	}
	return fault.New(kind, "%sthe response of %d bytes exceeds the limit of %d bytes", done, bytes, wire.MaxBody).
		WithRemedy("request less data at a time")
}

// inParts splits a response into messages, and returns the traffic class in which to send them.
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

// keep queues a response for resending. If the queue is full, it drops the response, and the caller
// times out.
func (b *responseQueue) keep(a *response) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.bytes > 0 && b.bytes+a.bytes > maxQueuedResponseBytes {
		return
	}
	b.list = append(b.list, a)
	b.bytes += a.bytes
}

func (b *responseQueue) any() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.list) > 0
}

// resend passes the queued responses to the transport again, and drops those whose callers have
// timed out.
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

// partTimeout is how long a caller waits for the next part of a response.
const partTimeout = 5 * time.Second

// parts reassembles a response that arrives in several parts.
type parts struct {
	body  []byte
	total uint64          // size of the complete body; 0 until the first part arrives
	held  *admission.Pool // the pool in which memory for the complete body is reserved
}

// begin reserves memory for the complete response. It returns false if the pool is exhausted.
func (x *parts) begin(share *admission.Pool, total uint64) bool {
	if !share.Take(int(total)) {
		return false
	}
	x.held, x.total = share, total
	return true
}

// free releases the memory reserved for the response.
func (x *parts) free() {
	x.held.Put(int(x.total))
	*x = parts{}
}

// part handles one part of a response, and completes the call after the last part.
func (p *Peers) part(from base.NodeID, m *wire.Reply) {
	b := &p.calls
	b.mu.Lock()
	c := b.pending[m.ID]
	if c == nil || c.to != from {
		b.mu.Unlock()
		return // the call has already ended
	}
	var err error
	switch x := &c.parts; {
	case x.total == 0 && !x.begin(p.opts.Responses, m.Total):
		err = c.noMemory(p.opts.Node, m.Total)
	case m.Offset != uint64(len(x.body)) || m.Total != x.total:
		err = c.lost("responded, but part of the response was lost")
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

// noMemory returns the error for a call whose response does not fit into this node's memory pool.
func (c *call) noMemory(here base.NodeID, bytes uint64) *fault.Error {
	const text = "node %d does not have enough memory for a response of %d MiB"
	if mutates(c.method) {
		return fault.New(fault.UnknownOutcome, "the operation was executed, but "+text, here, bytes>>20).
			WithRemedy("read the data back separately, and request smaller responses")
	}
	return fault.New(fault.Busy, text, here, bytes>>20).
		WithRemedy("read with a limit, page by page, or give the node more memory with --memory")
}
