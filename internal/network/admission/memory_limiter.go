package admission

import (
	"context"
	"math"
	"sync"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// callBytes is the approximate memory that a call needs in addition to its message. It accounts for
// a goroutine with its stack, and for the stream's buffers.
const callBytes = 8 << 10

// MemoryLimiter limits the memory that client calls use. It counts both requests and responses. A
// response counts until it has been sent. A MemoryLimiter is safe for concurrent use.
type MemoryLimiter struct {
	// Bytes is the memory budget for calls. nil means no limit.
	Bytes *Pool
	// Streams is the memory budget for open streams. nil means no limit.
	Streams *Pool
	// Headers is the memory budget for an HTTP batch whose headers do not fit into its call's part
	// of Bytes. If it is nil, such a batch is rejected.
	Headers *Pool
	// OnReject is an optional callback. It runs whenever a call is rejected because the pool Bytes
	// or Headers is exhausted.
	OnReject func()

	part *Pool // optional cap on how much of Bytes this limiter's calls use together
	// partFull returns the error for a call that exceeds `part`.
	partFull func() error
	open     openStreams

	replaysOnce sync.Once
	replays     *MemoryLimiter
	hintsOnce   sync.Once
	hints       *MemoryLimiter
	decodedOnce sync.Once
	decoded     *Pool // see decodedStreams
}

// Part returns a MemoryLimiter for the calls that are multiplexed on one stream. It limits their
// combined memory to the maximum for a single call. Otherwise a client that does not read its
// responses could exhaust the node's memory budget.
func (in *MemoryLimiter) Part() *MemoryLimiter {
	return in.newPart(func() error {
		return fault.New(fault.Busy,
			"the calls and unread responses of this stream have reached the node's memory limit per stream").
			WithRemedy("read the pending responses, and keep fewer calls in flight")
	})
}

// Replays returns the MemoryLimiter that all replays share. They can hold their memory for hours,
// so it leaves some to other calls.
func (in *MemoryLimiter) Replays() *MemoryLimiter {
	in.replaysOnce.Do(func() {
		in.replays = in.newPart(func() error {
			return fault.New(fault.Busy, "this node has no memory for another replay").
				WithRemedy("end other replays, use another node, or give the node more memory with --memory")
		})
	})
	return in.replays
}

// Hints returns the MemoryLimiter that all optional background work shares. It is limited to a
// fifth of the budget, so that the largest call still fits.
func (in *MemoryLimiter) Hints() *MemoryLimiter {
	if in.Bytes == nil {
		return in
	}
	in.hintsOnce.Do(func() {
		in.hints = &MemoryLimiter{
			Bytes: in.Bytes, part: NewPool(in.Bytes.Limit() / 5),
			partFull: func() error { return fault.New(fault.Busy, "this node has no memory for more background work") },
		}
	})
	return in.hints
}

// HalfFull reports whether the calls of a partial limiter, such as Hints, use half of its limit.
func (in *MemoryLimiter) HalfFull() bool {
	return in.part != nil && 2*in.part.Used() >= in.part.Limit()
}

func (in *MemoryLimiter) newPart(full func() error) *MemoryLimiter {
	if in.Bytes == nil {
		return in
	}
	return &MemoryLimiter{
		Bytes: in.Bytes, Streams: in.Streams, OnReject: in.OnReject,
		part: NewPool(maxCallBytes(in.Bytes)), partFull: full,
	}
}

// maxCallBytes returns the most memory that one call may take from a pool. Calls that are
// multiplexed on one stream share this limit. The limit is three quarters of the pool, which allows
// large responses and still leaves memory for other calls.
func maxCallBytes(p *Pool) int64 { return p.Limit() / 4 * 3 }

// Call tracks the memory that one call has reserved. It is safe for concurrent use until Leave.
type Call struct {
	in           *MemoryLimiter
	held         atomic.Int64
	holdsHeaders atomic.Bool // it has taken MemoryLimiter.Headers
}

// Enter admits a new call, before the server has received the call's request message. It returns a
// Busy error if there is not enough memory.
func (in *MemoryLimiter) Enter() (*Call, error) {
	c := &Call{in: in}
	if err := c.Hold(callBytes); err != nil {
		return nil, err
	}
	return c, nil
}

// maxWaitingCalls returns the per-connection limit on calls whose request message has not arrived
// yet. The limit ensures that such calls use at most a quarter of the memory budget.
func (in *MemoryLimiter) maxWaitingCalls() int {
	if in.Bytes == nil {
		return math.MaxInt
	}
	return max(1, int(in.Bytes.Limit())/callBytes/4)
}

// Begin starts tracking a call that has already been admitted. Unlike Enter, it reserves no memory
// and cannot fail.
func (in *MemoryLimiter) Begin() *Call { return &Call{in: in} }

// Hold reserves n more bytes for the call. It returns a Busy error if the memory is not available,
// or TooLarge if the call would exceed the limit for a single call.
func (c *Call) Hold(n int) error {
	if c.in == nil || c.in.Bytes == nil {
		return nil
	}
	p := c.in.Bytes
	if c.held.Add(int64(n)) > maxCallBytes(p) {
		c.held.Add(-int64(n))
		return fault.New(fault.TooLarge,
			"the request and its response need more than %d MiB, which is the most that this node's --memory allows "+
				"for one request",
			maxCallBytes(p)>>20).
			WithRemedy("read in pages by setting a limit, write in smaller batches, or give the node more memory")
	}
	if !c.in.part.Take(n) {
		c.held.Add(-int64(n))
		return c.in.partFull()
	}
	if !p.Take(n) {
		c.held.Add(-int64(n))
		c.in.part.Put(n)
		return c.in.exhausted()
	}
	return nil
}

// exhausted reports a rejection, and returns its error.
func (in *MemoryLimiter) exhausted() error {
	if in.OnReject != nil {
		in.OnReject()
	}
	return fault.New(fault.Busy, "this node's memory budget for requests is exhausted").
		WithRemedy("back off and retry, or give the node more memory with --memory")
}

// Received reserves the memory that a received message needs. It returns the same errors as Hold.
func (c *Call) Received(m any) error { return c.Hold(messageBytes(m)) }

// Leave ends the call and releases its memory.
func (c *Call) Leave() {
	c.releaseDownTo(0)
	if c.holdsHeaders.Load() && c.holdsHeaders.Swap(false) {
		c.in.Headers.Put(int(c.in.Headers.Limit()))
	}
}

func (c *Call) releaseDownTo(keep int64) (released int64) {
	if released = c.held.Swap(keep) - keep; released > 0 {
		c.in.Bytes.Put(int(released))
		c.in.part.Put(int(released))
	}
	return released
}

type callKey struct{}

// With returns a copy of ctx that carries the Call c.
func With(ctx context.Context, c *Call) context.Context { return context.WithValue(ctx, callKey{}, c) }

// Hold reserves memory for a response of n bytes, on behalf of the Call that ctx carries. It
// reserves 2n bytes: n for the data, and n for sending the data to the client. It does nothing if
// ctx carries no Call.
func Hold(ctx context.Context, n int) error {
	if hold := HoldFunc(ctx); hold != nil {
		return hold(n)
	}
	return nil
}

// HoldFunc returns a function that reserves memory in the same way as Hold. Use it for data that is
// read in pieces. It returns nil if ctx carries no Call.
func HoldFunc(ctx context.Context) func(n int) error {
	c, ok := ctx.Value(callKey{}).(*Call)
	if !ok {
		return nil
	}
	return func(n int) error { return c.Hold(2 * n) }
}

// Checkpoint returns the size of the largest response for which the Call in ctx can reserve memory,
// or 0 if there is no limit. The function `undo` releases the memory that the call has reserved
// since the checkpoint, so that it can retry with a smaller response. It returns the size of the
// response for which that memory was enough.
func Checkpoint(ctx context.Context) (maxResponse int64, undo func() int64) {
	c, ok := ctx.Value(callKey{}).(*Call)
	if !ok || c.in == nil || c.in.Bytes == nil {
		return 0, func() int64 { return 0 }
	}
	held := c.held.Load()
	return (maxCallBytes(c.in.Bytes) - held) / 2, func() int64 { return c.releaseDownTo(held) / 2 }
}
