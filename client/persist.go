package client

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// persistTimeout is how long persist first waits for a node. The time doubles with each retry, so
// that a slow cluster is reached in the end.
const persistTimeout = 2 * time.Second

// persist retries an idempotent call through any outage, until ctx ends or the client is closed. A
// long poll passes the time for which a healthy node may delay its response.
func (c *Client) persist(ctx context.Context, wait time.Duration, call func(context.Context, *server) *Error) error {
	c.followSoon() // discovers the other nodes
	for n := 0; ; n++ {
		a := attempts{c: c}
		limited, cancel := context.WithTimeout(ctx, wait+retry.Backoff(persistTimeout, 16*persistTimeout, n))
		s, e := a.reach(limited, c.current())
		if e == nil {
			e = call(limited, s)
		}
		cancel()
		switch {
		case e == nil:
			return nil
		case c.ctx.Err() != nil:
			return rpcerr.Closed("the client")
		case ctx.Err() != nil:
			return rpcerr.FromContext(ctx.Err())
		case !s.mayRecover(e) && !c.opts.auth.shouldRelogin(e, n):
			return e
		case retry.ShouldFailOver(e) || rpcerr.IsFromProxy(e) || e.Reason == ReasonDeadline:
			c.failOver(s)
		}
		if ended := retry.Sleep(ctx, c.opts.pause(n)+e.RetryAfter, e); ended != nil {
			return ended
		}
	}
}

// mayRecover reports whether an error from this server indicates an outage.
func (s *server) mayRecover(e *Error) bool {
	if rpcerr.IsFromProxy(e) { // If no node has ever responded there, the endpoint is probably wrong.
		return retry.Transient(e) || s.proxied.Load()
	}
	return retry.Transient(e) || retry.ClusterDown(e) || rpcerr.IsBrokenStream(e)
}
