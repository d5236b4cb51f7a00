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
	"github.com/almanacdb/almanac/internal/network/wire"
)

// calls are this node's calls to other nodes that are under way.
type calls struct {
	last    atomic.Uint64 // the last number that was used
	mu      sync.Mutex
	pending map[uint64]*call // by number
	closed  bool             // a call would get no answer any more
}

// call is a call to another node that is under way.
type call struct {
	id     uint64
	to     base.NodeID
	method wire.Method
	until  clock.Mono // when the caller stops waiting; later if parts of the answer have come
	parts  parts
	done   Done
}

// end answers a call that was taken from those under way.
func (c *call) end(body []byte, err error) {
	c.parts.free()
	c.done(body, err)
}

// callGrace is how much longer than the callee the caller waits, so that the callee's
// more telling error wins.
const callGrace = 200 * time.Millisecond

// begin numbers a call and waits for its answer; false if the node is shutting down.
func (b *calls) begin(m *wire.Call, to base.NodeID, until clock.Mono, done Done) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return false
	}
	m.ID = b.last.Add(1)
	b.pending[m.ID] = &call{id: m.ID, to: to, method: m.Method, until: until, done: done}
	return true
}

// take takes a call to a node from those under way; nil if it is none of them any more.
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

// takeAll takes all calls for which over returns true from those under way, and returns them,
// oldest first. It looks at every call. It runs so rarely that this costs less than to keep the
// calls in the order of their deadlines.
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
	c := b.take(from, m.ID)
	if c == nil {
		return // answered too late
	}
	if m.Fault != nil {
		c.end(m.Body, m.Fault)
		return
	}
	c.end(m.Body, nil)
}

// mutates says whether a method changes the cluster's data.
func mutates(m wire.Method) bool { return m == wire.MethodPropose || m == wire.MethodPlacement }

// lost is the error of a call that was sent and got no answer.
func (c *call) lost(reason string) *fault.Error {
	switch c.method {
	case wire.MethodPropose:
		return fault.New(fault.UnknownOutcome, "node %d %s; the write may or may not take effect", c.to, reason).
			WithRemedy("read the key back before trying again")
	case wire.MethodPlacement:
		return fault.New(fault.UnknownOutcome, "node %d %s; the change may or may not have been made", c.to, reason).
			WithRemedy("look whether it was made before trying again")
	}
	return fault.New(fault.Unavailable, "node %d %s", c.to, reason)
}

// expire ends the calls whose deadline has come.
func (b *calls) expire(now clock.Mono) {
	for _, c := range b.takeAll(func(c *call) bool { return c.until <= now }) {
		c.end(nil, c.lost("did not answer in time"))
	}
}

// close ends all calls under way.
func (b *calls) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	b.expire(clock.Mono(1<<63 - 1))
}
