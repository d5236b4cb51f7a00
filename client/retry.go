package client

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// retryClass classifies calls by when it is safe to retry them.
type retryClass uint8

const (
	// An idempotent call is a read, or a write that has a request ID (see request.go).
	idempotent retryClass = iota
	// An unhedged call is a read that is too expensive to send to two servers at once. It can be
	// retried after a failure.
	unhedged
	// A rerunnable call is a write that has no request ID, but can safely be executed twice in a
	// row.
	rerunnable
	// A nonIdempotent call is a write that has no request ID and must not be executed twice. The
	// client retries it only if the failed attempt certainly had no effect.
	nonIdempotent
)

// mayRetry reports whether the client may retry a call of this class that failed with e.
func (k retryClass) mayRetry(e *Error) bool {
	if e.Reason == ReasonDeadline || e.Reason == ReasonCancelled || e.Reason == ReasonClosed ||
		e.Reason == ReasonUnauthenticated || e.Reason == ReasonUnimplemented || e.ended != nil {
		return false
	}
	if e.notSent {
		return true
	}
	switch e.Reason {
	case ReasonNotLeader, ReasonBusy, ReasonUninitialized:
		return true
	case ReasonUnavailable, ReasonUnknownOutcome, "range_not_found", "wrong_range", "restamp", "locked", reasonStopped:
		return k != nonIdempotent
	}
	return false
}

// shouldFailOver reports whether a call that failed with e might succeed on another server.
func shouldFailOver(e *Error) bool {
	switch e.Reason {
	case ReasonUnavailable, ReasonUninitialized, ReasonUnknownOutcome, "range_not_found", reasonStopped:
		return true
	}
	return e.notSent
}

// attempts holds the retry state of one call.
type attempts struct {
	c                *Client
	kind             retryClass
	id               *almanacv1.RequestId // the request ID of a write; nil for other calls
	ambiguous        *Error               // error of an earlier attempt whose outcome is unknown, or nil
	began            time.Time            // when the call, or its last attempt, began
	until            time.Time            // no attempt starts after this time
	n                int
	lastErr          *Error // the error of the previous attempt; nil during the first one
	in               place
	to               ReadSource // which replica of the key's range to use
	key              []byte     // the routing key; nil means that any node will do
	next             *server    // overrides routing for the next attempt; may be nil
	unreachableSince time.Time  // when all servers became unreachable; zero while any server is reachable
	notified         bool       // Options.Trying has been called for this outage
	singleServer     bool       // never connect to another server
	// reserves is set if the call reserves keys for a transaction. Such a call has a request ID,
	// but writes nothing.
	reserves bool
	resumed  bool // an earlier attempt has made progress
}

// writes reports whether the call may change the state of the cluster.
func (a *attempts) writes() bool {
	return a.id != nil && !a.reserves || a.kind == rerunnable || a.kind == nonIdempotent
}

// expired returns an error if a call's context has ended or its deadline has passed. The argument
// `left` is the time until the deadline, as returned by remaining(). Checking only ctx is not
// enough, because a context's timer fires slightly after the deadline.
func expired(ctx context.Context, left time.Duration) *Error {
	err := ctx.Err()
	if err == nil && left == overdue {
		err = context.DeadlineExceeded
	}
	if err == nil {
		return nil
	}
	e := fromContext(err)
	// Clear the cause, because the request was never sent. If the cause were a deadline error,
	// backOff would wrongly conclude that the server is hung.
	e.notSent, e.ended, e.cause = true, err, nil
	return e
}

// neverStarted reports whether a call failed because its context had ended before its first
// attempt.
func neverStarted(err error) bool {
	var e *Error
	return errors.As(err, &e) && e != nil && e.notSent && e.ended != nil && e.before == nil && e.cause == nil
}

// resume runs the retry loop of a resumable call. Each attempt continues from the point where the
// previous one failed. The callback `attempt` returns true if it made progress, which resets the
// backoff and the retry time limit.
func (c *Client) resume(ctx context.Context, k retryClass, attempt func(*server) (further bool, e *Error)) *Error {
	a := attempts{c: c, kind: k}
	for {
		s, e := a.reach(ctx, a.server())
		if e == nil {
			var further bool
			if further, e = attempt(s); e == nil {
				return nil
			}
			if further {
				a.resumed = true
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
	if e := expired(ctx, remaining(deadline)); e != nil {
		return false, e
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := call(ctx, r)
	if err != nil {
		return false, fromStatus(err) // the stream was not opened, so no server has the request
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
	e = fromStatus(err)
	e.lost = e.cause != nil // only errors from gRPC itself have a cause; errors that a server sent have none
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
	failed := c.resume(ctx, rerunnable, func(s *server) (bool, *Error) {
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
	if a.key != nil {
		if s := a.c.routes.server(a.to, a.in, a.key); s != nil {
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
	if a.id != nil || a.writes() {
		e = markAmbiguous(e)
	}
	if a.id != nil && e.Reason == ReasonUnknownOutcome {
		a.id.Again = true
	}
	if a.writes() && e.ambiguous() {
		a.ambiguous = e
	}
	if e = a.backOff(ctx, from, e); e == nil || a.ambiguous == nil || e.final() {
		return e
	}
	return unknownOutcome(a.ambiguous, e)
}

// last reports whether the current attempt is the last one permitted.
func (a *attempts) last() bool { return a.c.opts.RetryFor < 0 || a.n > 0 && time.Now().After(a.until) }

// backOff decides whether to retry. If so, it chooses the server for the next attempt and waits for
// the backoff delay. It does not consider whether an earlier attempt may have taken effect;
// handleFailure does that.
func (a *attempts) backOff(ctx context.Context, from *server, e *Error) *Error {
	if deadline, ok := ctx.Deadline(); ok {
		e.attributeToDeadline(a.began, deadline)
	}
	if errors.Is(e.cause, context.DeadlineExceeded) { // the node may be hung, so make later calls avoid it
		a.c.failOver(from)
	}
	outlasts := outlastsServer(ctx, e)
	if e.Reason == ReasonDeadline && e.Remedy == "" && a.lastErr != nil && !outlasts {
		// The deadline expired during this attempt. The previous attempt's error is more
		// informative.
		return contextError(context.DeadlineExceeded, a.lastErr)
	}
	if e.Reason == ReasonRateLimited && a.c.opts.RetryFor >= 0 && a.waitsForRateLimit(ctx) {
		return a.awaitRateLimit(ctx, from, e)
	}
	if !a.kind.mayRetry(e) && !outlasts || a.c.opts.RetryFor < 0 {
		return e
	}
	a.lastErr = e
	now := time.Now()
	if a.n == 0 {
		a.until = now.Add(a.c.retryFor(ctx))
	}
	pause := a.c.opts.pause(a.n)
	a.n++
	hint := a.c.hinted(e)
	if hint == nil && shouldFailOver(e) {
		a.c.failOver(from)
	}
	if hint != nil && hint != from && a.n <= 3 {
		// Follow the first few leader hints immediately. Back off before following later hints, in
		// case two nodes point to each other.
		pause = 0
	}
	a.next = hint
	until := a.until
	if e.unreachable {
		if by := a.unreachableSince.Add(a.c.connectFor(ctx)); by.Before(until) {
			until = by
		}
		if now.Add(pause).After(a.unreachableSince.Add(quietFor)) {
			a.notifyTrying(a.c.candidates(a.server()))
		}
	}
	if now.Add(pause).After(until) {
		return e
	}
	return sleep(ctx, pause, e)
}

// waitsForRateLimit reports whether a rate limit delays the call instead of failing it. A write
// must learn the outcome of its earlier attempt. A transaction, a resumed stream or a later page
// would lose its work, and might never finish.
func (a *attempts) waitsForRateLimit(ctx context.Context) bool {
	return a.ambiguous != nil || a.resumed || ctx.Value(transactionalKey{}) != nil ||
		ctx.Value(laterPageKey{}) != nil
}

type laterPageKey struct{}

// forLaterPages returns the context for the calls that continue a paged operation.
func forLaterPages(ctx context.Context) context.Context {
	if ctx.Value(laterPageKey{}) != nil {
		return ctx
	}
	return context.WithValue(ctx, laterPageKey{}, true)
}

// awaitRateLimit waits until the server admits requests again, and keeps the next attempt on that
// server, because moving to another would multiply the limit.
func (a *attempts) awaitRateLimit(ctx context.Context, from *server, e *Error) *Error {
	now := time.Now()
	if a.n == 0 {
		a.until = now.Add(a.c.retryFor(ctx))
	}
	// The usual backoff keeps the calls that were rejected together from returning together.
	pause := e.RetryAfter + a.c.opts.pause(a.n)
	if a.lastErr, a.next, a.n = e, from, a.n+1; now.Add(pause).After(a.until) {
		return e
	}
	return sleep(ctx, pause, e)
}

const remedyUnknownOutcome = "the write may or may not have taken effect: read the data before you retry"

// markAmbiguous handles a write whose connection was lost after the request was sent. In that case,
// it converts the error to one with ReasonUnknownOutcome.
func markAmbiguous(e *Error) *Error {
	if e.notSent || !e.lost || e.Reason != ReasonUnavailable && e.Reason != ReasonInternal && e.Reason != ReasonClosed {
		return e
	}
	return &Error{
		Reason:  ReasonUnknownOutcome,
		Message: "the connection was lost before the response arrived: " + e.Message,
		Remedy:  remedyUnknownOutcome,
		cause:   e,
	}
}

// ambiguous reports whether a write that failed with e may have taken effect, or may still do so.
//
// A timeout is ambiguous only if the client gave up after sending the write. The same is true of a
// cancellation. If the server reports the timeout, it has written nothing. A timeout from the
// server is recognized by its nil e.cause.
func (e *Error) ambiguous() bool {
	stopped := (e.Reason == ReasonDeadline || e.Reason == ReasonCancelled) && e.cause != nil
	return e.Reason == ReasonUnknownOutcome || stopped && !e.notSent
}

// final reports whether e proves that no earlier attempt of the same write took effect. Most errors
// do not prove this, because their cause may have arisen after an earlier attempt succeeded. For
// example, a token may have expired, a keyspace may have been deleted, or the retry may have
// reached a busy node.
func (e *Error) final() bool {
	switch e.Reason {
	case ReasonCompareFailed, ReasonConflict, ReasonItemRefused, ReasonCompacted, "future_revision":
		return true // a range returns these errors only after checking that no earlier attempt was applied
	case ReasonInvalid:
		return !e.unreachable // the earlier attempts sent the same request, so they were invalid too
	}
	return false
}

// unknownOutcome returns the error for a write that may have taken effect. It combines two errors:
// `earlier` comes from an attempt with an unknown outcome, and `last` comes from the final attempt.
// If `last` is a context error, errors.Is still finds it in the result.
func unknownOutcome(earlier, last *Error) *Error {
	if last.Reason == ReasonUnknownOutcome {
		return last
	}
	e := &Error{Reason: ReasonUnknownOutcome, Message: last.Message, Remedy: remedyUnknownOutcome, cause: last}
	if !strings.Contains(last.Message, earlier.Message) && earlier.Reason == ReasonUnknownOutcome {
		e.Message = earlier.Message + "; after that: " + last.Message
	}
	if earlier.Reason == ReasonUnknownOutcome && earlier.Remedy != "" {
		e.Remedy = earlier.Remedy
	}
	if last.Remedy != "" && last.Remedy != e.Remedy {
		e.Remedy = last.Remedy + "; " + e.Remedy
	}
	return e
}

// sleep waits for d. If ctx ends earlier, it returns an error that also mentions the last failure
// of the call.
func sleep(ctx context.Context, d time.Duration, last *Error) *Error {
	if ctx.Err() != nil {
		return contextError(ctx.Err(), last)
	}
	if d <= 0 {
		return nil
	}
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return contextError(ctx.Err(), last)
	}
}

// jitteredPause returns the delay before a retry: exponential backoff from 10 ms to 1 s, with
// jitter. The result is a random duration between half and all of the nominal delay.
func jitteredPause(attempt int) time.Duration {
	const first, maxPause = 10 * time.Millisecond, time.Second
	d := maxPause
	if attempt < 7 {
		d = min(first<<attempt, maxPause)
	}
	return d/2 + rand.N(d/2)
}
