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
	return c.opts.Timeout // a scan has no default timeout that would end its retries
}

// minRetryTime is the time that must remain to retry a call that timed out on the server. A server
// also times out just before the caller's deadline, and a commit that is retried at that point
// would end with an unknown outcome instead of a definite one.
const minRetryTime = time.Second

// outlastsServer reports whether a call of a transaction has time left after the server's own
// timeout ended it. The server has then written nothing.
func outlastsServer(ctx context.Context, e *Error) bool {
	deadline, bounded := ctx.Deadline()
	return e.Reason == ReasonDeadline && e.cause == nil && ctx.Value(transactionalKey{}) != nil &&
		ctx.Err() == nil && (!bounded || time.Until(deadline) > minRetryTime)
}
