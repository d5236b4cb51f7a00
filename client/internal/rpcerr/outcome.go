package rpcerr

import "strings"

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

// MarkRejected records that the request had no effect, which is also the default. It returns e.
func MarkRejected(e *Error) *Error { return e.with(rejected) }

// MarkNotSent records that the request never reached a server. It returns e.
func MarkNotSent(e *Error) *Error { return e.with(notSent) }

// MarkUnknown records that the request may have taken effect. It returns e.
func MarkUnknown(e *Error) *Error { return e.with(unknown) }

// IsRejected reports whether a server or the client has said that the request had no effect.
func IsRejected(e *Error) bool { return e.outcome == rejected }

// IsNotSent reports whether the request never reached a server.
func IsNotSent(e *Error) bool { return e.outcome == notSent }

// IsUnknown reports whether the request may have taken effect.
func IsUnknown(e *Error) bool { return e.outcome == unknown }

// IsQueued reports whether a write was still queued in an overloaded range when its time ran out.
func IsQueued(e *Error) bool { return e.Reason == ReasonUnknownOutcome && e.RetryAfter > 0 }

const remedyUnknownOutcome = "the write may or may not have taken effect: read the data before you retry"

// AsWrite returns the error that a failed attempt has if the call is a write. A lost connection
// then has ReasonUnknownOutcome.
func AsWrite(e *Error) *Error {
	if e.outcome != unknown || e.Reason == ReasonUnknownOutcome || e.Reason == ReasonDeadline ||
		e.Reason == ReasonCancelled {
		return e
	}
	return &Error{
		Reason:  ReasonUnknownOutcome,
		Message: "the connection was lost before the response arrived: " + e.Message,
		Remedy:  remedyUnknownOutcome,
		outcome: unknown,
		cause:   e,
	}
}

// UnknownOutcome returns the error for a write that may have taken effect. It combines two errors:
// `earlier` comes from an attempt with an unknown outcome, and `last` comes from the final attempt.
// If `last` is a context error, errors.Is still finds it in the result.
func UnknownOutcome(earlier, last *Error) *Error {
	if last.Reason == ReasonUnknownOutcome {
		return last
	}
	e := &Error{
		Reason: ReasonUnknownOutcome, Message: last.Message, Remedy: remedyUnknownOutcome,
		outcome: unknown, cause: last,
	}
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

// SilentNode returns the error of a stream that the client has left.
func SilentNode() *Error {
	return &Error{
		Reason: ReasonUnavailable, Message: "the node does not respond, or does not reach the topic's leaders",
		outcome: unknown,
	}
}

// IsStreamLimit reports whether a node has refused to open a stream because it has too many.
func IsStreamLimit(e *Error) bool { return e.Reason == ReasonBusy && e.RetryAfter > 0 }
