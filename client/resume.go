package client

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// resume runs the retry loop of a resumable call. Each attempt continues from the point where the
// previous one failed. The callback `attempt` returns true if it made progress, which resets the
// backoff and the retry time limit.
func (c *Client) resume(ctx context.Context, k retry.Class, attempt func(*server) (further bool, e *Error)) *Error {
	a := attempts{c: c, kind: k}
	return a.resume(ctx, attempt)
}

func (a *attempts) resume(ctx context.Context, attempt func(*server) (further bool, e *Error)) *Error {
	for {
		s, e := a.reach(ctx, a.server())
		if e == nil {
			var further bool
			if further, e = attempt(s); e == nil {
				return nil
			}
			if further {
				a.patience = max(a.patience, continuing)
				a.n = 0 // reset the attempt counter, so that the backoff starts over
			}
		}
		if e = a.handleFailure(ctx, s, e); e != nil {
			return e
		}
	}
}

// streamed makes one attempt of a server-streaming call. It passes each message to the callback
// `take`, until the callback returns false. The boolean result reports whether any message arrived.
func streamed[Request, Response any](
	ctx context.Context, call func(
		context.Context, *Request, ...grpc.CallOption,
	) (grpc.ServerStreamingClient[Response], error), r *Request,
	take func(*Response) (more bool),
) (got bool, e *Error) {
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
		e.Reason = ReasonUnavailable
	}
	return got, e
}

// resumeWithProgress is like Client.resume, but for a write that reports progress. Each attempt
// calls its `report` callback with the number of events that it has changed so far.
// resumeWithProgress adds the counts of earlier attempts, and passes the total to the `progress`
// callback.
func (c *Client) resumeWithProgress(
	ctx context.Context, progress func(done uint64), attempt func(s *server, report func(done uint64)) *Error,
) error {
	total := uint64(0)
	failed := c.resume(ctx, retry.Rerunnable, func(s *server) (bool, *Error) {
		before := total
		e := attempt(s, func(done uint64) {
			total = before + done
			progress(total)
		})
		return total > before, e
	})
	if failed != nil {
		return failed
	}
	return nil
}
