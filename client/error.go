package client

import (
	"context"
	"errors"
	"fmt"
	"strings"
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
	ReasonRateLimited     Reason = "rate_limited"
	ReasonQuotaExceeded   Reason = "quota_exceeded"
	ReasonUninitialized   Reason = "uninitialized"
	ReasonUnimplemented   Reason = "unimplemented"
	ReasonCancelled       Reason = "cancelled"
	ReasonClosed          Reason = "closed"
	ReasonInternal        Reason = "internal"
)

// reasonStopped means that the node is shutting down.
const reasonStopped Reason = "stopped"

// Error is the type of the errors of all calls to the cluster.
type Error struct {
	Reason  Reason
	Message string // a sentence that describes the failure
	Remedy  string // a suggested action; may be empty
	// RetryAfter is how long to wait before a retry. It is set if Reason is "rate_limited".
	RetryAfter time.Duration
	// Refused identifies the event operation that caused a transaction to be rejected. It is set if
	// Reason is ReasonItemRefused.
	Refused *Refusal

	leader  string // the leader's address, if it is known and Reason is ReasonNotLeader
	outcome outcome
	cause   error // nil if a server has sent the error
	ended   error // context.DeadlineExceeded or context.Canceled, if the caller's context ended
}

// outcome is what a failed attempt has done to the cluster.
type outcome uint8

const (
	rejected outcome = iota // the request had no effect, as a server or the client itself has said
	notSent                 // the request never reached a server
	unknown                 // the request was sent, and may have taken effect
)

// with sets the outcome of an error, and returns the error.
func (e *Error) with(o outcome) *Error {
	e.outcome = o
	return e
}

// Error implements error.
func (e *Error) Error() string {
	if e.Message == "" {
		return string(e.Reason)
	}
	return e.Message
}

// Unwrap returns the underlying error, or nil if there is none.
func (e *Error) Unwrap() error { return e.cause }

// Is supports errors.Is. If the call failed because the caller's context ended, the error matches
// context.DeadlineExceeded or context.Canceled. This holds whether the client, gRPC or a server
// first noticed the end of the context.
func (e *Error) Is(target error) bool { return e.ended != nil && target == e.ended }

// ReasonOf returns the Reason of an *Error. It returns "" if err is nil, and ReasonInternal if err
// has any other type.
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

// errClosed returns the error for using an object that has been closed. The argument `what` names
// the object.
func errClosed(what string) *Error {
	return &Error{Reason: ReasonClosed, Message: what + " is closed"}
}

func errInvalid(format string, args ...any) *Error {
	return &Error{Reason: ReasonInvalid, Message: fmt.Sprintf(format, args...)}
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
	if e.ended != nil || e.Reason == ReasonUnavailable || e.Reason == ReasonInternal { // no response has arrived
		e.outcome = unknown
	}
	e.Remedy = remedyOf(e.Reason)
	e.explainTooLarge()
	e.explainProxyLimit()
	return e
}

// RemedyUnreachable is the value of Error.Remedy when the client cannot reach any server. A program
// that knows how its endpoints were configured can replace this text with more specific advice.
const RemedyUnreachable = "check that a node runs there, and that the endpoints are client addresses of nodes"

// remedyOf returns the suggested action for an error that came from the gRPC library rather than
// from a server.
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
	case ReasonUnknownOutcome:
		e.outcome = unknown
	}
	return e
}

// attributeToDeadline handles an error that reports an unknown outcome. If the caller's deadline is
// about to expire, it makes the error match context.DeadlineExceeded.
//
// A server abandons a write slightly before the deadline, so that its response still arrives in
// time. The server's margin is a tenth of the caller's timeout, up to 100 ms.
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

// reasonOfCode maps a gRPC status code to a Reason. It is used for errors that the gRPC library
// generated, because those carry no error details.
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

const textCancelled = "the call was cancelled"

// fromContext converts the error of a context to an *Error.
func fromContext(err error) *Error {
	if errors.Is(err, context.DeadlineExceeded) {
		return &Error{
			Reason: ReasonDeadline, Message: "the deadline passed", outcome: unknown, cause: context.DeadlineExceeded,
		}
	}
	return &Error{Reason: ReasonCancelled, Message: textCancelled, outcome: unknown, cause: context.Canceled}
}

// contextError returns the error for a call whose context has ended with err. The argument `last`
// is the call's most recent failure, or nil. If there was such a failure, its message is appended
// to the result.
func contextError(err error, last *Error) *Error {
	e := fromContext(err)
	switch {
	case last == nil:
	case last.cause == context.Canceled: // it already names the failure that preceded it
		e.Message, e.Remedy = e.Message+strings.TrimPrefix(last.Message, textCancelled), last.Remedy
	default:
		e.Message, e.Remedy = fmt.Sprintf("%s; before that: %s", e.Message, last.Message), last.Remedy
	}
	return e
}
