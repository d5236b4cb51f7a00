package client

import (
	"context"
	"time"
)

// retryLimits are the values of Options.RetryFor and Options.ConnectFor as the program set them,
// before defaults are applied. Zero means that the program did not set the option.
type retryLimits struct{ retryFor, connectFor time.Duration }

type transactionalKey struct{}

// transactional marks the context of a call that is part of a transaction. The default retry limits
// do not apply to such a call, because Client.Update keeps retrying a transaction until its context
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
	// The context has no deadline, which happens because a scan has no default timeout. Limit the
	// retries to Options.Timeout, or they would never end.
	return c.opts.Timeout
}

// minRetryTime limits retries after a server-side timeout. The client retries only if at least this
// much time remains until the caller's deadline.
//
// A server times a request out shortly before the caller's deadline, and the commit has then
// definitely failed. A retry that late would still be in flight at the deadline, so its outcome
// would be unknown.
const minRetryTime = time.Second

// outlastsServer reports whether a call within a transaction timed out on the server while the
// caller still has time to retry. Such a retry is safe, because a server-side timeout means that
// nothing was written.
func outlastsServer(ctx context.Context, e *Error) bool {
	deadline, bounded := ctx.Deadline()
	return e.Reason == ReasonDeadline && e.cause == nil && ctx.Value(transactionalKey{}) != nil &&
		ctx.Err() == nil && (!bounded || time.Until(deadline) > minRetryTime)
}
