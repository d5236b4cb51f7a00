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
// do not apply to such a call, because Update continues until its context ends.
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
	// A scan has no default timeout, so without this limit its retries would never end.
	return c.opts.Timeout
}

// minRetryTime is the minimum time that must remain until the caller's deadline for the client to
// retry after a server-side timeout. A server also times out shortly before the caller's deadline.
// Retrying a commit that late would turn a definite failure into an unknown outcome.
const minRetryTime = time.Second

// outlastsServer reports whether a call within a transaction timed out on the server while the
// caller still has time to retry. After a server-side timeout, nothing has been written.
func outlastsServer(ctx context.Context, e *Error) bool {
	deadline, bounded := ctx.Deadline()
	return e.Reason == ReasonDeadline && e.cause == nil && ctx.Value(transactionalKey{}) != nil &&
		ctx.Err() == nil && (!bounded || time.Until(deadline) > minRetryTime)
}
