package transport

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Resume runs the retry loop of a resumable call. Each attempt continues from the point where the
// previous one failed. The callback `attempt` returns true if it made progress, which resets the
// backoff and the retry time limit.
func (p *Pool) Resume(
	ctx context.Context, k retry.Class, attempt func(*Server) (further bool, e *rpcerr.Error),
) *rpcerr.Error {
	c := Call{Pool: p, Class: k}
	return c.Resume(ctx, attempt)
}

// Resume is [Pool.Resume] for a call with further settings.
func (c *Call) Resume(ctx context.Context, attempt func(*Server) (further bool, e *rpcerr.Error)) *rpcerr.Error {
	for {
		s, e := c.Connect(ctx)
		if e == nil {
			var further bool
			if further, e = attempt(s); e == nil {
				return nil
			}
			if further {
				c.Patience = max(c.Patience, Continuing)
				c.n = 0 // reset the attempt counter, so that the backoff starts over
			}
		}
		if e = c.HandleFailure(ctx, s, e); e != nil {
			return e
		}
	}
}

// Streamed makes one attempt of a server-streaming call. It passes each message to the callback
// `take`, until the callback returns false. The boolean result reports whether any message arrived.
func Streamed[Request, Response any](
	ctx context.Context, call func(
		context.Context, *Request, ...grpc.CallOption,
	) (grpc.ServerStreamingClient[Response], error), r *Request,
	take func(*Response) (more bool),
) (got bool, e *rpcerr.Error) {
	deadline, _ := ctx.Deadline()
	if e := rpcerr.Expired(ctx, wire.Remaining(deadline)); e != nil {
		return false, e
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := call(ctx, r)
	if err != nil {
		return false, rpcerr.MarkRejected(rpcerr.FromStatus(err)) // gRPC has refused to open the stream
	}
	for err == nil {
		var piece *Response
		switch piece, err = stream.Recv(); {
		case errors.Is(err, io.EOF):
			return got, nil
		case err == nil && !take(piece):
			return true, nil
		case err == nil:
			got = true
		}
	}
	e = rpcerr.FromStatus(err)
	if got && rpcerr.IsBrokenStream(e) {
		e.Reason = rpcerr.ReasonUnavailable
	}
	return got, e
}

// StableStreamAge is how long a stream must stay open to reset the reconnect backoff.
const StableStreamAge = 5 * time.Second

// HandleStreamFailure decides whether to reconnect after a subscription's stream failed with the
// error e. If so, it waits for the backoff delay and returns nil. Otherwise it returns the error
// that ends the subscription.
func (c *Call) HandleStreamFailure(ctx context.Context, from *Server, e *rpcerr.Error, n int) *rpcerr.Error {
	broken := rpcerr.IsBrokenStream(e) || rpcerr.IsFromProxy(e)
	if !retry.Transient(e) && !broken && !c.Pool.ShouldRelogin(e, n) {
		return e
	}
	c.unreachable.since = time.Time{} // restart the connect timeout for the next stream
	c.next = c.Pool.hinted(e)
	if c.next == nil && (retry.ShouldFailOver(e) || broken || e.Reason == rpcerr.ReasonDeadline) {
		c.next = c.Pool.After(from)
		c.Pool.Reconnect(from)
		// If the node has only lost this topic's leaders, the client's other calls must stay.
		if !rpcerr.IsRejected(e) || e.Reason != rpcerr.ReasonUnavailable {
			c.Pool.failOver(from)
		}
	}
	return c.Pool.Pause(ctx, n, e)
}
