package rpc

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// calls tracks this node's outgoing calls that are in flight.
type calls struct {
	last    atomic.Uint64 // the last call ID that was assigned
	mu      sync.Mutex
	pending map[uint64]*call // by call ID
	arrived map[base.NodeID]arrivals
	closed  bool // the node is shutting down, so new calls are rejected
}

// call is an outgoing call that is waiting for its response.
type call struct {
	id     uint64
	to     base.NodeID
	method wire.Method
	class  transport.Class
	sent   clock.Mono
	until  clock.Mono // deadline; extended whenever a part of the response arrives
	queued Queued     // may be nil
	parts  parts
	done   Done
}

// end delivers a call's result. The caller must already have removed the call from the pending
// calls.
func (c *call) end(body []byte, err error) {
	c.parts.free()
	c.done(body, err)
}

// callGrace is how long the caller keeps waiting after the callee's timeout has passed. The extra
// time lets the callee's more specific error arrive before the caller times out.
const callGrace = 200 * time.Millisecond

// begin assigns an ID to a call and registers it as pending. It returns false if the node is
// shutting down.
func (b *calls) begin(c *call) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return false
	}
	c.id = b.last.Add(1)
	b.pending[c.id] = c
	return true
}

func (b *calls) any() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.pending) > 0
}

// take removes and returns the pending call with the given destination and ID, or nil if there is
// none.
func (b *calls) take(to base.NodeID, id uint64) *call {
	b.mu.Lock()
	defer b.mu.Unlock()
	c := b.pending[id]
	if c == nil || c.to != to {
		return nil
	}
	delete(b.pending, id)
	return c
}

// takeAnswered is like take, for a call whose reply has arrived.
func (b *calls) takeAnswered(from base.NodeID, id uint64) *call {
	c := b.take(from, id)
	if c != nil && c.class == transport.ClassWrites {
		b.mu.Lock()
		b.noteArrival(c)
		b.mu.Unlock()
	}
	return c
}

// takeAll removes and returns the pending calls that match the predicate, oldest first. It runs
// rarely, so scanning all calls is cheaper than keeping them sorted by deadline.
func (b *calls) takeAll(over func(*call) bool) (list []*call) {
	b.mu.Lock()
	for id, c := range b.pending {
		if over(c) {
			delete(b.pending, id)
			list = append(list, c)
		}
	}
	b.mu.Unlock()
	slices.SortFunc(list, func(a, b *call) int { return cmp.Compare(a.id, b.id) })
	return list
}

func (b *calls) reply(from base.NodeID, m *wire.Reply) {
	c := b.takeAnswered(from, m.ID)
	if c == nil {
		return // the call has already ended
	}
	if m.Fault != nil {
		c.end(m.Body, m.Fault)
		return
	}
	c.end(m.Body, nil)
}

// mutates reports whether a method changes the cluster's data.
func mutates(m wire.Method) bool { return m == wire.MethodPropose || m == wire.MethodPlacement }

// lost returns the error for a call that was sent but got no response. The error message has the
// form "node N <reason>", such as "node 3 disconnected".
func (c *call) lost(reason string) *fault.Error {
	switch c.method {
	case wire.MethodPropose:
		return fault.New(fault.UnknownOutcome, "node %d %s; the write may or may not take effect", c.to, reason).
			WithRemedy("check whether the write took effect before retrying")
	case wire.MethodPlacement:
		return fault.New(fault.UnknownOutcome, "node %d %s; the change may or may not have been made", c.to, reason).
			WithRemedy("check whether the change was made before retrying")
	}
	return fault.New(fault.Unavailable, "node %d %s", c.to, reason)
}

// expire fails the calls whose deadline has passed.
func (b *calls) expire(now clock.Mono) {
	for _, c := range b.takeAll(func(c *call) bool { return c.until <= now }) {
		c.end(nil, c.lost("did not respond in time"))
	}
}

// close fails all pending calls and rejects new ones.
func (b *calls) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	b.expire(clock.Mono(1<<63 - 1))
}
