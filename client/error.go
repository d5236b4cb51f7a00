package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Reason is a machine-readable error code. Programs should branch on it, not on the message.
type Reason string

// These are the reasons that programs most often need. A server may send others.
const (
	ReasonInvalid         Reason = "invalid_argument"
	ReasonNotFound        Reason = "not_found"
	ReasonAlreadyExists   Reason = "already_exists"
	ReasonCompareFailed   Reason = "compare_failed"
	ReasonConflict        Reason = "conflict"
	ReasonItemRefused     Reason = "item_refused"
	ReasonUnauthenticated Reason = "unauthenticated"
	ReasonCompacted       Reason = "compacted"
	ReasonTooLarge        Reason = "too_large"
	ReasonNotLeader       Reason = "not_leader"
	ReasonUnknownOutcome  Reason = "unknown_outcome"
	ReasonUnavailable     Reason = "unavailable"
	ReasonDeadline        Reason = "deadline_exceeded"
	ReasonBusy            Reason = "busy"
	ReasonDiskFull        Reason = "disk_full"
	ReasonUninitialized   Reason = "uninitialized"
	ReasonUnimplemented   Reason = "unimplemented"
	ReasonCancelled       Reason = "cancelled"
	ReasonClosed          Reason = "closed"
	ReasonInternal        Reason = "internal"
)

// reasonStopped means that the node is shutting down.
const reasonStopped Reason = "stopped"

// Error is the type of all errors that this package returns.
type Error struct {
	Reason  Reason
	Message string // a sentence that describes the failure
	Remedy  string // a suggested action; may be empty
	// RetryAfter is how long to wait before a retry. It is set with the reason "rate_limited".
	RetryAfter time.Duration
	// Refused identifies the event operation that caused a transaction to be rejected. It is set if
	// Reason is ReasonItemRefused.
	Refused *Refusal

	leader  string // with ReasonNotLeader: the address of the leader, if known
	notSent bool   // the request never left this process
	lost    bool   // the connection broke before the response arrived
	cause   error

	unreachable bool   // the client could not connect to any server
	before      *Error // the last failure before the caller's context ended

	ended error // context.DeadlineExceeded or context.Canceled, if the caller's context ended
}

// Error implements error.
func (e *Error) Error() string {
	if e.Message == "" {
		return string(e.Reason)
	}
	return e.Message
}

// Unwrap returns the cause; it may be nil.
func (e *Error) Unwrap() error { return e.cause }

// Is lets errors.Is match context.DeadlineExceeded or context.Canceled if the call failed because
// the caller's context ended. It does not matter whether the client, gRPC or a server noticed that
// first.
func (e *Error) Is(target error) bool { return e.ended != nil && target == e.ended }

// ReasonOf returns the reason of err. It is empty if err is nil, and ReasonInternal if err is
// not an *Error.
func ReasonOf(err error) Reason {
	if err == nil {
		return ""
	}
	var e *Error
	if !errors.As(err, &e) {
		return ReasonInternal
	}
	if e == nil { // err holds a nil *Error, for example the Published.Err of a successful publish
		return ""
	}
	return e.Reason
}

// errClosed returns the error for a use after close. The argument names the closed object.
func errClosed(what string) *Error {
	return &Error{Reason: ReasonClosed, Message: what + " is closed"}
}

// fromStatus converts a gRPC error to an *Error.
func fromStatus(err error) *Error {
	if err == nil {
		return nil
	}
	var already *Error
	if errors.As(err, &already) {
		return already
	}
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return fromContext(err)
	}
	st := status.Convert(err)
	for _, d := range st.Details() {
		if detail, ok := d.(*almanacv1.ErrorDetail); ok {
			return withDetail(st.Code(), st.Message(), detail)
		}
	}
	e := withDetail(st.Code(), st.Message(), nil)
	e.cause = err
	if e.ended != nil { // gRPC's message adds no information
		e.Message = fromContext(e.ended).Message
	}
	e.Remedy = remedyOf(e.Reason)
	e.explainTooLarge()
	return e
}

// RemedyUnreachable is the Remedy text of the error for unreachable servers. A program that knows
// how its endpoints were configured can replace this text with more specific advice.
const RemedyUnreachable = "check that a node is running at that address, and that each endpoint is a node's client " +
	"address"

// remedyOf returns the remedy for an error that gRPC generated itself, rather than a server.
func remedyOf(r Reason) string {
	switch r {
	case ReasonUnavailable:
		return RemedyUnreachable
	case ReasonTooLarge:
		return "split the request into smaller ones"
	case ReasonUnimplemented:
		return "if the nodes run an older version than this client, upgrade them first; otherwise check that each " +
			"endpoint is a node's client address"
	}
	return ""
}

// fromProto converts an error that is embedded in a response to an *Error.
func fromProto(p *almanacv1.Error) *Error {
	return withDetail(codes.Code(uint32(p.GetCode())), p.GetMessage(), p.GetDetail())
}

func withDetail(code codes.Code, message string, d *almanacv1.ErrorDetail) *Error {
	e := &Error{
		Reason:  Reason(d.GetReason()),
		Message: message,
		Remedy:  d.GetRemedy(),

		RetryAfter: duration(d.GetRetryAfterMs()), Refused: refusalFromProto(d.GetRefused()),
		leader: d.GetLeaderAddress(),
	}
	if e.Reason == "" {
		e.Reason = reasonOfCode(code)
	}
	switch e.Reason {
	case ReasonDeadline:
		e.ended = context.DeadlineExceeded
	case ReasonCancelled:
		e.ended = context.Canceled
	}
	return e
}

// attributeToDeadline makes an unknown-outcome error match context.DeadlineExceeded if the caller's
// deadline is about to expire. This is needed because a server abandons a write slightly before the
// deadline, so that its response still arrives in time. The server's margin is a tenth of the
// caller's timeout, up to 100 ms.
func (e *Error) attributeToDeadline(started, deadline time.Time) {
	if e == nil || e.Reason != ReasonUnknownOutcome || e.ended != nil || deadline.IsZero() {
		return
	}
	const transit = 10 * time.Millisecond
	early := min(deadline.Sub(started)/10, 100*time.Millisecond) + transit
	if time.Until(deadline) <= early {
		e.ended = context.DeadlineExceeded
	}
}

// reasonOfCode returns the reason for an error without details, which gRPC generated itself.
func reasonOfCode(c codes.Code) Reason {
	switch c {
	case codes.Unavailable:
		return ReasonUnavailable
	case codes.DeadlineExceeded:
		return ReasonDeadline
	case codes.Canceled:
		return ReasonCancelled
	case codes.InvalidArgument, codes.OutOfRange:
		return ReasonInvalid
	case codes.NotFound:
		return ReasonNotFound
	case codes.AlreadyExists:
		return ReasonAlreadyExists
	case codes.ResourceExhausted: // a message is larger than its limit
		return ReasonTooLarge
	case codes.Unimplemented:
		return ReasonUnimplemented
	case codes.Unauthenticated:
		return ReasonUnauthenticated
	}
	return ReasonInternal
}

// fromContext converts the error of a context to an *Error.
func fromContext(err error) *Error {
	if errors.Is(err, context.DeadlineExceeded) {
		return &Error{Reason: ReasonDeadline, Message: "the deadline passed", cause: context.DeadlineExceeded}
	}
	return &Error{Reason: ReasonCancelled, Message: "the call was cancelled", cause: context.Canceled}
}

// contextError returns the error for a call whose context ended with err. The argument last is the
// call's most recent failure, or nil. Its message is appended to the error.
func contextError(err error, last *Error) *Error {
	e := fromContext(err)
	// that failure is only the cancellation itself; use the one before it
	if last != nil && last.cause == context.Canceled {
		last = last.before
	}
	if last != nil {
		e.Message = fmt.Sprintf("%s; before that: %s", e.Message, last.Message)
		e.Remedy, e.before = last.Remedy, last
	}
	return e
}
