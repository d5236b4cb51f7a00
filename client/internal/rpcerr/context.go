package rpcerr

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client/internal/wire"
)

const textCancelled = "the call was cancelled"

// FromContext converts the error of a context to an *Error.
func FromContext(err error) *Error {
	if errors.Is(err, context.DeadlineExceeded) {
		return &Error{
			Reason: ReasonDeadline, Message: "the deadline passed", outcome: unknown, cause: context.DeadlineExceeded,
		}
	}
	return &Error{Reason: ReasonCancelled, Message: textCancelled, outcome: unknown, cause: context.Canceled}
}

// Interrupted returns the error for a call whose context has ended with err. The argument `last`
// is the call's most recent failure, or nil. If there was such a failure, its message is appended
// to the result.
func Interrupted(err error, last *Error) *Error {
	e := FromContext(err)
	switch {
	case last == nil:
	case last.cause == context.Canceled: // it already names the failure that preceded it
		e.Message, e.Remedy = e.Message+strings.TrimPrefix(last.Message, textCancelled), last.Remedy
	default:
		e.Message, e.Remedy = fmt.Sprintf("%s; before that: %s", e.Message, last.Message), last.Remedy
	}
	return e
}

// AttributeToDeadline handles an error that reports an unknown outcome. If the caller's deadline is
// about to expire, it makes the error match context.DeadlineExceeded.
//
// A server abandons a write slightly before the deadline, so that its response still arrives in
// time. The server's margin is a tenth of the caller's timeout, up to 100 ms. It gives up on a
// queued write sooner, and then says how long a retry would have to wait.
func AttributeToDeadline(e *Error, started, deadline time.Time) {
	if e == nil || e.Reason != ReasonUnknownOutcome || e.ended != nil || deadline.IsZero() {
		return
	}
	const transit = 10 * time.Millisecond
	early := min(deadline.Sub(started)/10, 100*time.Millisecond) + transit
	if time.Until(deadline) <= max(early, e.RetryAfter) {
		e.ended = context.DeadlineExceeded
	}
}

// Expired returns an error if a call's context has ended or its deadline has passed. The argument
// `left` is the time until the deadline, as returned by wire.Remaining. Checking only ctx is not
// enough, because a context's timer fires slightly after the deadline.
func Expired(ctx context.Context, left time.Duration) *Error {
	err := ctx.Err()
	if err == nil && left == wire.Overdue {
		err = context.DeadlineExceeded
	}
	if err == nil {
		return nil
	}
	e := FromContext(err)
	// Clear the cause, because the request was never sent. If the cause were a deadline error,
	// the transport would wrongly conclude that the server is hung.
	e.outcome, e.ended, e.cause = notSent, err, nil
	return e
}

// NeverStarted reports whether a call failed because its context had ended before its first
// attempt.
func NeverStarted(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e != nil && e.outcome == notSent && e.ended != nil && e.cause == nil
}

// ContextEnded reports whether a call has failed because its caller's context ended.
func ContextEnded(e *Error) bool { return e.ended != nil }
