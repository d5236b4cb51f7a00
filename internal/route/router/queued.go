package router

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// The router's timeouts detect failures. A leader reports when a write is merely queued in its log,
// and each report restarts them (O1). The caller's own deadline is never prolonged.

const (
	// overloadMargin ends the wait of a queued write before its limit. Leaders check deadlines only
	// once per tick, and the error must reach the client in time for it to slow down (O3).
	overloadMargin = 200 * time.Millisecond
	// overloadRetryDelay keeps clients from resending such a write at the last moment.
	overloadRetryDelay = time.Second
)

// timeoutContext is a context from WithTimeout, which remembers the context that it limits.
type timeoutContext struct {
	context.Context
	caller context.Context
}

// callerOf returns ctx without the router's timeout.
func callerOf(ctx context.Context) context.Context {
	if limited, ok := ctx.(*timeoutContext); ok {
		return limited.caller
	}
	return ctx
}

// limitOf returns the time beyond which a request must not be prolonged.
func limitOf(ctx context.Context, now clock.Mono) clock.Mono {
	left := replica.MaxQueuedTime
	if at, ok := callerOf(ctx).Deadline(); ok {
		left = min(left, withCallerMargin(time.Until(at)))
	}
	return now.Add(left)
}

// Queued implements rpc.Queued for the current attempt. It is safe for concurrent use.
func (q *Request) Queued(now clock.Mono) clock.Mono {
	q.queuedAt.Store(int64(now))
	r := q.router
	return min(q.limit.Add(-overloadMargin), now.Add(r.timeout(r.CommitTimeout(r.opts.Timeout/2))))
}

// prolongedDeadline returns the request's deadline after the leader's last report, or 0 if there
// has been none.
func (q *Request) prolongedDeadline() clock.Mono {
	at := clock.Mono(q.queuedAt.Load())
	if at == 0 {
		return 0
	}
	return min(q.limit, at.Add(q.router.timeout(q.router.opts.Timeout)))
}

// currentDeadline returns the request's deadline with any prolongation. It is safe for concurrent
// use.
func (q *Request) currentDeadline() clock.Mono { return max(q.deadline, q.prolongedDeadline()) }

// prolongedBy returns how long the leader's reports let the request continue from now on.
func (q *Request) prolongedBy() time.Duration {
	at := q.prolongedDeadline()
	if at == 0 {
		return 0
	}
	return at.Sub(q.router.store.Clock().Mono())
}

// stillQueued reports whether the leader's reports have continued until now.
func (q *Request) stillQueued() bool {
	at := clock.Mono(q.queuedAt.Load())
	return at != 0 && q.router.store.Clock().Mono().Sub(at) < q.router.opts.Attempt
}

// queuedToTheEnd reports whether the write has used up its caller's time in a leader's log.
func (q *Request) queuedToTheEnd() bool {
	return q.stillQueued() && q.router.store.Clock().Mono() >= q.limit.Add(-overloadMargin)
}

// overloadError returns the error for a write that is still queued at its limit.
func (q *Request) overloadError() error {
	id := q.route.Desc.Range
	f := fault.New(fault.UnknownOutcome,
		"the write is still queued for range %d, which is probably overloaded; it may or may not take effect", id)
	f.Cause = q.ctx.Err()
	f.RetryAfterMS = overloadRetryDelay.Milliseconds()
	return f.OnRange(id).WithRemedy("check whether the write took effect before retrying; " +
		"send fewer writes at once, or allow them more time")
}
