// Package rpcerr defines the error of a call to the cluster, and what it proves about the call's
// effect. Package client exports Error under an alias, so the operations that only the client needs
// are functions instead of methods.
package rpcerr

import (
	"errors"
	"fmt"
	"time"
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

// ReasonStopped means that the node is shutting down.
const ReasonStopped Reason = "stopped"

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
	misuse  bool  // see MarkMisuse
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
func (e *Error) Is(target error) bool {
	if target == errMisuse {
		return e.misuse
	}
	return e.ended != nil && target == e.ended
}

// errMisuse lets errors.Is search a tree of errors for the mark of MarkMisuse.
var errMisuse = errors.New("misuse of a step")

// MarkMisuse marks the *Error of an invalid call of a step, which would recur in every attempt. It
// returns a copy instead of a wrapper, because handlers may assert the type. Any other error,
// including nil, stays unchanged.
func MarkMisuse(err error) error {
	e, ok := err.(*Error)
	if !ok {
		return err
	}
	marked := *e
	marked.misuse = true
	return &marked
}

// IsMisuse reports whether err is or wraps an error of MarkMisuse.
func IsMisuse(err error) bool { return errors.Is(err, errMisuse) }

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

// Closed returns the error for using an object that has been closed. The argument `what` names
// the object.
func Closed(what string) *Error {
	return &Error{Reason: ReasonClosed, Message: what + " is closed"}
}

// Invalid returns an error with ReasonInvalid.
func Invalid(format string, args ...any) *Error {
	return &Error{Reason: ReasonInvalid, Message: fmt.Sprintf(format, args...)}
}

// RemedyUnreachable is the value of Error.Remedy when the client cannot reach any server. A program
// that knows how its endpoints were configured can replace this text with more specific advice.
const RemedyUnreachable = "check that a node runs there, and that the endpoints are client addresses of nodes"

// Refusal identifies the event operation that caused a transaction to be rejected.
type Refusal struct {
	// Call identifies the rejected operation by its position in the transaction. The transaction
	// numbers its calls of Publish, Reschedule, Ack, SendSignal and all cancels in order, starting
	// at 0. Calls without events get no number.
	Call  int
	Event int // zero-based index of the rejected event among the events passed to that call
	// Answer is the result that the operation would have had outside a transaction:
	//   - For a publish, the name of a PublishOutcome.
	//   - For a cancel or a reschedule, an EventAnswer.
	//   - For an ack, "already", "dead", "not_found" or "expired".
	Answer string
	Reason Reason // why the topic rejected a published or rescheduled event; otherwise empty
	// LastSequence is set if ExpectLast did not match. It is the sequence number of the last event
	// with the same ordering key, or -1 if there is none.
	LastSequence int64
}

// RejectedFor returns the reason code of err. If one event caused a commit to be rejected, it
// returns that event's reason code instead.
func RejectedFor(err error) Reason {
	var e *Error
	if errors.As(err, &e) && e.Refused != nil {
		return e.Refused.Reason
	}
	return ReasonOf(err)
}

// Wrap sets the cause of an error, and returns the error.
func Wrap(cause error, e *Error) *Error {
	e.cause = cause
	return e
}

// LeaderHint returns the address of the leader that an error names, or "".
func LeaderHint(e *Error) string { return e.leader }
