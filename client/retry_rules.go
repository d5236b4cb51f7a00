package client

import (
	"strings"
)

// retryClass says which effect a second execution of a call would have.
type retryClass uint8

const (
	idempotent    retryClass = iota // a read
	unhedged                        // a read that is too expensive to send to two servers at once
	deduplicated                    // a write with a request ID (see request.go)
	rerunnable                      // a write without a request ID that may be executed twice
	nonIdempotent                   // a write without a request ID that must not be
)

func (k retryClass) writes() bool { return k >= deduplicated }

// retryScope says which attempts the client retries after an error.
type retryScope uint8

const (
	ifNotSent    retryScope = iota // those that never reached a server
	ifRepeatable                   // also those of any class but nonIdempotent
	always
	never
)

// retryRule says how the client reacts to an error with some reason.
type retryRule struct {
	retry    retryScope
	failOver bool // another server may do better
	// conclusive is set if the error proves that no earlier attempt of the write took effect. Most
	// do not, because their cause, such as an expired token, may have arisen after that attempt.
	conclusive bool
}

// retryRules is the table in docs/developing/errors-and-retries.md, which clients in other
// languages implement too. A reason that it does not list has the zero rule.
var retryRules = map[Reason]retryRule{
	ReasonNotLeader:     {retry: always},
	ReasonBusy:          {retry: always},
	ReasonUninitialized: {retry: always, failOver: true},

	ReasonUnavailable:    {retry: ifRepeatable, failOver: true},
	reasonStopped:        {retry: ifRepeatable, failOver: true},
	ReasonUnknownOutcome: {retry: ifRepeatable, failOver: true},
	"range_not_found":    {retry: ifRepeatable, failOver: true},
	"wrong_range":        {retry: ifRepeatable},
	"restamp":            {retry: ifRepeatable},
	"locked":             {retry: ifRepeatable},

	ReasonDeadline:        {retry: never},
	ReasonCancelled:       {retry: never},
	ReasonClosed:          {retry: never},
	ReasonUnauthenticated: {retry: never},
	ReasonUnimplemented:   {retry: never},

	// A range returns these only after it has checked that no earlier attempt was applied. An
	// invalid request was invalid in the earlier attempts too.
	ReasonInvalid:       {retry: never, conclusive: true},
	ReasonCompareFailed: {retry: never, conclusive: true},
	ReasonConflict:      {retry: never, conclusive: true},
	ReasonItemRefused:   {retry: never, conclusive: true},
	ReasonCompacted:     {retry: never, conclusive: true},
	"future_revision":   {retry: never, conclusive: true},
}

// mayRetry reports whether the client may retry a call of this class that failed with e.
func (k retryClass) mayRetry(e *Error) bool {
	scope := retryRules[e.Reason].retry
	if scope == never || e.ended != nil {
		return false
	}
	return e.outcome == notSent || scope == always || scope == ifRepeatable && k != nonIdempotent
}

func (e *Error) shouldFailOver() bool { return e.outcome == notSent || retryRules[e.Reason].failOver }

func (e *Error) conclusive() bool { return e.outcome == rejected && retryRules[e.Reason].conclusive }

const remedyUnknownOutcome = "the write may or may not have taken effect: read the data before you retry"

// asWrite returns the error that a failed attempt has if the call is a write. A lost connection
// then has ReasonUnknownOutcome.
func asWrite(e *Error) *Error {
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

// unknownOutcome returns the error for a write that may have taken effect. It combines two errors:
// `earlier` comes from an attempt with an unknown outcome, and `last` comes from the final attempt.
// If `last` is a context error, errors.Is still finds it in the result.
func unknownOutcome(earlier, last *Error) *Error {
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
