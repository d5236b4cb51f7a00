package transport

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// persistTimeout is how long persist first waits for a node. The time doubles with each retry, so
// that a slow cluster is reached in the end.
const persistTimeout = 2 * time.Second

// Persist retries an idempotent call through any outage, until ctx ends or the client is closed. A
// long poll passes the time for which a healthy node may delay its response.
func (p *Pool) Persist(
	ctx context.Context, wait time.Duration, call func(context.Context, *Server) *rpcerr.Error,
) error {
	p.FollowSoon() // discovers the other nodes
	for n := 0; ; n++ {
		c := Call{Pool: p}
		limited, cancel := context.WithTimeout(ctx, wait+retry.Backoff(persistTimeout, 16*persistTimeout, n))
		s, e := c.reach(limited, p.current())
		if e == nil {
			e = call(limited, s)
		}
		cancel()
		switch {
		case e == nil:
			return nil
		case p.ctx.Err() != nil:
			return rpcerr.Closed("the client")
		case ctx.Err() != nil:
			return rpcerr.FromContext(ctx.Err())
		case !s.mayRecover(e) && !p.ShouldRelogin(e, n):
			return e
		case retry.ShouldFailOver(e) || rpcerr.IsFromProxy(e) || e.Reason == rpcerr.ReasonDeadline:
			p.failOver(s)
		}
		if ended := retry.Sleep(ctx, p.Options.Pause(n)+e.RetryAfter, e); ended != nil {
			return ended
		}
	}
}

// mayRecover reports whether an error from this server indicates an outage.
func (s *Server) mayRecover(e *rpcerr.Error) bool {
	if rpcerr.IsFromProxy(e) { // If no node has ever responded there, the endpoint is probably wrong.
		return retry.Transient(e) || s.Proxied.Load()
	}
	return retry.Transient(e) || retry.ClusterDown(e) || rpcerr.IsBrokenStream(e)
}
