package client

import (
	"context"
	"errors"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// patience says how much a call would lose by giving up.
type patience uint8

const (
	ordinary patience = iota
	// A continuing call resumes a stream, or requests a later page. It waits for a rate limit,
	// because starting over might never finish.
	continuing
	// A transactional call is also exempt from the default retry limits, because Client.Update
	// retries a transaction until its context ends.
	transactional
)

// target selects the server of a call.
type target struct {
	in  place
	to  ReadSource // which replica of the key's range to use
	key []byte     // the routing key; nil means that any node will do
}

// attempts holds the retry state of one call.
type attempts struct {
	c        *Client
	kind     retry.Class
	patience patience
	id       *almanacv1.RequestId // nil if the call has no request ID
	target   target

	began       time.Time // when the call, or its last attempt, began
	until       time.Time // no attempt starts after this time
	n           int       // the number of retries so far
	lastErr     *Error    // the error of the previous attempt; nil during the first one
	ambiguous   *Error    // the error of an earlier attempt of a write whose outcome is unknown, or nil
	next        *server   // overrides the target for the next attempt; may be nil
	unreachable unreachable
}

// withTimeout adds the client's default timeout to ctx if ctx has no deadline.
func (c *Client) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok || c.opts.Timeout < 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.opts.Timeout)
}

// server returns the server for this attempt.
func (a *attempts) server() *server {
	if a.next != nil {
		return a.next
	}
	if r := &a.target; r.key != nil {
		if s := a.c.routes.server(r.to, r.in, r.key); s != nil {
			return s
		}
	}
	return a.c.current()
}

// handleFailure decides whether to retry after an attempt failed with e. If so, it waits for the
// backoff delay and returns nil.
//
// Otherwise it returns the call's final error. That error has ReasonUnknownOutcome if any attempt
// of a write may have taken effect.
func (a *attempts) handleFailure(ctx context.Context, from *server, e *Error) *Error {
	if a.id != nil || a.kind.Writes() {
		e = rpcerr.AsWrite(e)
	}
	if a.id != nil && e.Reason == ReasonUnknownOutcome {
		a.id.Again = true
	}
	if a.kind.Writes() && rpcerr.IsUnknown(e) {
		a.ambiguous = e
	}
	if e = a.backOff(ctx, from, e); e == nil || a.ambiguous == nil || retry.Conclusive(e) {
		return e
	}
	return rpcerr.UnknownOutcome(a.ambiguous, e)
}

// last reports whether the current attempt is the last one permitted.
func (a *attempts) last() bool { return a.c.opts.RetryFor < 0 || a.n > 0 && time.Now().After(a.until) }

// backOff decides whether to retry. If so, it chooses the server for the next attempt and waits for
// the backoff delay. It does not consider whether an earlier attempt may have taken effect;
// handleFailure does that.
func (a *attempts) backOff(ctx context.Context, from *server, e *Error) *Error {
	if deadline, ok := ctx.Deadline(); ok {
		rpcerr.AttributeToDeadline(e, a.began, deadline)
	}
	if errors.Is(e.Unwrap(), context.DeadlineExceeded) { // the node may be hung, so make later calls avoid it
		a.c.failOver(from)
	}
	// A write with an unknown outcome must wait for a rate limit, to learn that outcome.
	limited := e.Reason == ReasonRateLimited && (a.patience > ordinary || a.ambiguous != nil)
	again := a.kind.MayRetry(e) || limited || a.outlastsServer(ctx, e)
	switch {
	case !again && e.Reason == ReasonDeadline && e.Remedy == "" && a.lastErr != nil:
		return rpcerr.Interrupted(context.DeadlineExceeded, a.lastErr) // the previous attempt says more
	case !again || a.c.opts.RetryFor < 0:
		return e
	}
	now := time.Now()
	if a.n == 0 {
		a.until = now.Add(a.retryLimit(ctx, a.c.opts.RetryFor, a.c.explicit.retryFor != 0))
	}
	pause, until := a.c.opts.pause(a.n), a.until
	a.lastErr, a.next, a.n = e, a.c.hinted(e), a.n+1
	switch {
	case limited: // another server would multiply the limit
		a.next, pause = from, pause+e.RetryAfter
	case a.next == nil && retry.ShouldFailOver(e):
		a.c.failOver(from)
	case a.next != nil && a.next != from && a.n <= 3: // later hints may come from nodes that point to each other
		pause = 0
	}
	if since := a.unreachable.since; !since.IsZero() && rpcerr.IsNotSent(e) {
		if by := since.Add(a.connectFor(ctx)); by.Before(until) {
			until = by
		}
		if now.Add(pause).After(since.Add(quietFor)) {
			a.notifyTrying(a.c.candidates(a.server()))
		}
	}
	if now.Add(pause).After(until) {
		return e
	}
	return retry.Sleep(ctx, pause, e)
}

// retryLimits holds the values that the application passed for Options.RetryFor and
// Options.ConnectFor, without defaults. Zero means that the option was not set.
type retryLimits struct{ retryFor, connectFor time.Duration }

// connectFor returns how long the call tries to connect to a node.
func (a *attempts) connectFor(ctx context.Context) time.Duration {
	return a.retryLimit(ctx, a.c.opts.ConnectFor, a.c.explicit.connectFor > 0 || a.c.explicit.retryFor != 0)
}

func (a *attempts) retryLimit(ctx context.Context, limit time.Duration, chosen bool) time.Duration {
	const unlimited = 100 * 365 * 24 * time.Hour
	if chosen || a.patience < transactional {
		return limit
	}
	if _, bounded := ctx.Deadline(); bounded || a.c.opts.Timeout < 0 {
		return unlimited
	}
	return a.c.opts.Timeout // a scan has no default timeout, so its retries would never end
}

// minRetryTime is how much time must remain for a retry after a server's timeout. A last-moment
// retry would still be in flight at the deadline, and would turn a definite failure into an unknown
// outcome.
const minRetryTime = time.Second

// outlastsServer reports whether a server has given up on a transaction's call while the caller
// still has time. A retry is safe, because the server has written nothing.
func (a *attempts) outlastsServer(ctx context.Context, e *Error) bool {
	deadline, bounded := ctx.Deadline()
	return a.patience == transactional && e.Reason == ReasonDeadline && rpcerr.IsRejected(e) &&
		ctx.Err() == nil && (!bounded || time.Until(deadline) > minRetryTime)
}
