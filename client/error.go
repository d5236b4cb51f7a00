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

// Reason is an error code for programs.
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

// Error is the type of all errors of this package.
type Error struct {
	Reason  Reason
	Message string // one sentence that says what was wrong
	Remedy  string // what to do about it; may be empty
	// RetryAfter is how long to wait before trying again, with the reason "rate_limited".
	RetryAfter time.Duration
	// Refused says what a transaction could not do, with ReasonItemRefused.
	Refused *Refusal

	leader  string // with ReasonNotLeader: the address of the leader, if known
	notSent bool   // the request never left this process
	lost    bool   // the connection broke before the answer arrived
	cause   error

	unreachable bool   // the client could not connect to any server
	before      *Error // the last failure before the caller's time ended

	ended error // context.DeadlineExceeded or context.Canceled, if the caller's time ended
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

// Is makes errors.Is(err, context.DeadlineExceeded) and errors.Is(err, context.Canceled) true
// whenever the call failed because the caller's time ended. The client, gRPC or a server may
// have noticed that first.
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
	if e == nil { // an error that holds a nil *Error, such as Published.Err
		return ""
	}
	return e.Reason
}

// errClosed says that the caller uses something after closing it.
func errClosed(what string) *Error {
	return &Error{Reason: ReasonClosed, Message: what + " is closed"}
}

// fromStatus turns an error of gRPC into an *Error.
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
	if e.ended != nil { // gRPC's message says no more than ours
		e.Message = fromContext(e.ended).Message
	}
	e.Remedy = remedyOf(e.Reason)
	e.explainTooLarge()
	return e
}

// RemedyUnreachable is the remedy if no server answered. Programs that know where their
// endpoints come from can replace it with better advice.
const RemedyUnreachable = "check that a node runs there, and that the endpoints are client addresses of nodes"

// remedyOf returns a remedy for errors that gRPC made itself, without a server.
func remedyOf(r Reason) string {
	switch r {
	case ReasonUnavailable:
		return RemedyUnreachable
	case ReasonTooLarge:
		return "send less in one request"
	case ReasonUnimplemented:
		return "if the nodes are of an older version than this client, upgrade them first; otherwise check that the " +
			"endpoints are client addresses of nodes"
	}
	return ""
}

// fromProto turns an error in a message into an *Error.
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

// attributeToDeadline marks the error of a write that a server gave up because the caller's time ran
// out. A server gives up a little earlier than the caller, so that its answer arrives in time:
// by a tenth of the caller's time, at most 100 ms.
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

// reasonOfCode returns the reason for an error without details, which gRPC made itself.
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

// fromContext turns the error of a context into an *Error.
func fromContext(err error) *Error {
	if errors.Is(err, context.DeadlineExceeded) {
		return &Error{Reason: ReasonDeadline, Message: "the deadline passed", cause: context.DeadlineExceeded}
	}
	return &Error{Reason: ReasonCancelled, Message: "the call was cancelled", cause: context.Canceled}
}

// contextError returns the error for a call whose time ended. It includes the last failure before
// that.
func contextError(err error, last *Error) *Error {
	e := fromContext(err)
	if last != nil && last.cause == context.Canceled { // by the same end
		last = last.before
	}
	if last != nil {
		e.Message = fmt.Sprintf("%s; before that: %s", e.Message, last.Message)
		e.Remedy, e.before = last.Remedy, last
	}
	return e
}
