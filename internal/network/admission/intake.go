package admission

import (
	"context"
	"math"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// callBytes is about how much memory a call needs besides its message: for a goroutine, its
// stack, and the buffers of its stream.
const callBytes = 8 << 10

// MemoryLimiter limits how much memory the calls of clients use: for their messages, and for their
// answers until they are sent. It is safe for concurrent use.
type MemoryLimiter struct {
	// Bytes is the share of memory for calls. nil means no limit.
	Bytes *Pool
	// Streams is the share of memory for open streams. nil means no limit.
	Streams *Pool
	// Refused, if set, is called for each refused call.
	OnReject func()

	part *Pool // part of Bytes that these calls may use together; nil means all of it
}

// Part returns an intake for the calls of one stream. Together they may use as much as a single
// call. So a client that does not read its answers cannot use up all memory.
func (in *MemoryLimiter) Part() *MemoryLimiter {
	if in.Bytes == nil {
		return in
	}
	return &MemoryLimiter{Bytes: in.Bytes, Streams: in.Streams, OnReject: in.OnReject, part: NewPool(maxCallBytes(in.Bytes))}
}

// maxCallBytes returns how much of a share one call, or all calls of a stream, may use. Large answers
// still fit, and other calls still have room.
func maxCallBytes(p *Pool) int64 { return p.Limit() / 4 * 3 }

// Call is the memory that one call uses. It is safe for concurrent use until Leave.
type Call struct {
	in   *MemoryLimiter
	held atomic.Int64
}

// Enter starts a call before its message is received. The error is Busy.
func (in *MemoryLimiter) Enter() (*Call, error) {
	c := &Call{in: in}
	if err := c.Hold(callBytes); err != nil {
		return nil, err
	}
	return c, nil
}

// maxWaitingCalls returns how many calls of a connection may be waiting for their message. Together they
// use at most a quarter of the share.
func (in *MemoryLimiter) maxWaitingCalls() int {
	if in.Bytes == nil {
		return math.MaxInt
	}
	return max(1, int(in.Bytes.Limit())/callBytes/4)
}

// Begin starts a call that was admitted elsewhere.
func (in *MemoryLimiter) Begin() *Call { return &Call{in: in} }

// Hold takes n more bytes for the call. The error is Busy, or TooLarge if one call may not use
// that much.
func (c *Call) Hold(n int) error {
	if c.in == nil || c.in.Bytes == nil {
		return nil
	}
	p := c.in.Bytes
	if c.held.Add(int64(n)) > maxCallBytes(p) {
		c.held.Add(-int64(n))
		return fault.New(fault.TooLarge,
			"the request and its answer take more than the %d MiB that this node's --memory allows one", maxCallBytes(p)>>20).
			WithRemedy("read with a limit, page by page, write in smaller batches, or give the node more memory")
	}
	if !c.in.part.Take(n) {
		c.held.Add(-int64(n))
		return fault.New(fault.Busy,
			"the calls and unread answers of this stream hold all of this node's memory that one stream may").
			WithRemedy("read the answers, and have fewer calls under way")
	}
	if !p.Take(n) {
		c.held.Add(-int64(n))
		c.in.part.Put(n)
		if c.in.OnReject != nil {
			c.in.OnReject()
		}
		return fault.New(fault.Busy, "the memory of this node that is for requests is used up").
			WithRemedy("back off and try again, or give the node more memory with --memory")
	}
	return nil
}

// Received takes the memory that a received message needs. Errors are as for Hold.
func (c *Call) Received(m any) error { return c.Hold(messageBytes(m)) }

// Leave ends the call and returns its memory.
func (c *Call) Leave() {
	if held := int(c.held.Swap(0)); held > 0 {
		c.in.Bytes.Put(held)
		c.in.part.Put(held)
	}
}

type callKey struct{}

// With returns a context that contains the call.
func With(ctx context.Context, c *Call) context.Context { return context.WithValue(ctx, callKey{}, c) }

// Hold takes n more bytes for the call in ctx, and n bytes for sending them to the client. It
// does nothing if there is no call.
func Hold(ctx context.Context, n int) error {
	if hold := Room(ctx); hold != nil {
		return hold(n)
	}
	return nil
}

// Room returns a function that calls Hold, for data that is read in pieces. It returns nil if
// there is no call in ctx.
func Room(ctx context.Context) func(n int) error {
	c, ok := ctx.Value(callKey{}).(*Call)
	if !ok {
		return nil
	}
	return func(n int) error { return c.Hold(2 * n) }
}
