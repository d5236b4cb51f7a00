package client

import (
	"context"
	"time"
)

// retryLimits holds the values that the application passed for Options.RetryFor and
// Options.ConnectFor, without defaults. Zero means that the option was not set.
type retryLimits struct{ retryFor, connectFor time.Duration }

type transactionalKey struct{}

// transactional returns a context that marks calls as part of a transaction. Such calls are exempt
// from the default retry limits, because Client.Update retries a transaction until its context
// ends.
func transactional(ctx context.Context) context.Context {
	return context.WithValue(ctx, transactionalKey{}, true)
}

// retryFor returns how long the client retries a call with this context.
func (c *Client) retryFor(ctx context.Context) time.Duration {
	return c.retryLimit(ctx, c.opts.RetryFor, c.explicit.retryFor != 0)
}

// connectFor returns how long a call with this context tries to connect to a node.
func (c *Client) connectFor(ctx context.Context) time.Duration {
	return c.retryLimit(ctx, c.opts.ConnectFor, c.explicit.connectFor > 0 || c.explicit.retryFor != 0)
}

func (c *Client) retryLimit(ctx context.Context, limit time.Duration, chosen bool) time.Duration {
	const unlimited = 100 * 365 * 24 * time.Hour
	if chosen || ctx.Value(transactionalKey{}) == nil {
		return limit
	}
	if _, bounded := ctx.Deadline(); bounded || c.opts.Timeout < 0 {
		return unlimited
	}
	// The context has no deadline. This happens for scans, which have no default timeout. Stop
	// retrying after Options.Timeout, because the retries would otherwise never end.
	return c.opts.Timeout
}

// minRetryTime is how much time must remain before the caller's deadline for the client to retry
// after a server-side timeout.
//
// A server gives up on a request shortly before the caller's deadline. At that point the commit has
// definitely failed. A last-moment retry would still be in flight at the deadline, and would turn
// that definite failure into an unknown outcome.
const minRetryTime = time.Second

// outlastsServer reports whether a call in a transaction should be retried after a timeout. That is
// the case if the server gave up while the caller still has enough time left. The retry is safe,
// because a server-side timeout means that nothing was written.
func outlastsServer(ctx context.Context, e *Error) bool {
	deadline, bounded := ctx.Deadline()
	return e.Reason == ReasonDeadline && e.cause == nil && ctx.Value(transactionalKey{}) != nil &&
		ctx.Err() == nil && (!bounded || time.Until(deadline) > minRetryTime)
}
