package client

import "github.com/almanacdb/almanac/client/internal/rpcerr"

// Error is the type of the errors of all calls to the cluster. It has these fields:
//
//	Reason     Reason        // the code on which a program can branch
//	Message    string        // a sentence that describes the failure
//	Remedy     string        // a suggested action; may be empty
//	RetryAfter time.Duration // how long to wait before a retry, with ReasonRateLimited
//	Refused    *Refusal      // the operation that a transaction failed on, with ReasonItemRefused
//
// If the call failed because the caller's context ended, errors.Is matches the error with
// context.DeadlineExceeded or context.Canceled, whether the client, gRPC or a server noticed first.
type Error = rpcerr.Error

// Refusal identifies the event operation that caused a transaction to be rejected. Its fields are:
//
//	Call         int    // the index among the transaction's calls that had events
//	Event        int    // the index among the events of that call
//	Answer       string // the result that the operation would have had outside a transaction
//	Reason       Reason // why the topic rejected a published or rescheduled event
//	LastSequence int64  // that of the key's last event, or -1, if ExpectLast did not match
//
// Answer is the name of a [PublishOutcome], or an [EventAnswer]. For an ack, it is "already",
// "dead", "not_found" or "expired".
type Refusal = rpcerr.Refusal

// Reason is a machine-readable error code, such as the string "not_found". Programs should branch
// on it, not on the message.
type Reason = rpcerr.Reason

// These are the reasons that programs most often need. A server may send others.
const (
	ReasonInvalid         Reason = rpcerr.ReasonInvalid
	ReasonNotFound        Reason = rpcerr.ReasonNotFound
	ReasonAlreadyExists   Reason = rpcerr.ReasonAlreadyExists
	ReasonCompareFailed   Reason = rpcerr.ReasonCompareFailed
	ReasonConflict        Reason = rpcerr.ReasonConflict
	ReasonItemRefused     Reason = rpcerr.ReasonItemRefused
	ReasonUnauthenticated Reason = rpcerr.ReasonUnauthenticated
	ReasonCompacted       Reason = rpcerr.ReasonCompacted
	ReasonTooLarge        Reason = rpcerr.ReasonTooLarge
	ReasonNotLeader       Reason = rpcerr.ReasonNotLeader
	ReasonUnknownOutcome  Reason = rpcerr.ReasonUnknownOutcome
	ReasonUnavailable     Reason = rpcerr.ReasonUnavailable
	ReasonDeadline        Reason = rpcerr.ReasonDeadline
	ReasonBusy            Reason = rpcerr.ReasonBusy
	ReasonDiskFull        Reason = rpcerr.ReasonDiskFull
	ReasonRateLimited     Reason = rpcerr.ReasonRateLimited
	ReasonQuotaExceeded   Reason = rpcerr.ReasonQuotaExceeded
	ReasonUninitialized   Reason = rpcerr.ReasonUninitialized
	ReasonUnimplemented   Reason = rpcerr.ReasonUnimplemented
	ReasonCancelled       Reason = rpcerr.ReasonCancelled
	ReasonClosed          Reason = rpcerr.ReasonClosed
	ReasonInternal        Reason = rpcerr.ReasonInternal
)

// RemedyUnreachable is the value of Error.Remedy when the client cannot reach any server. A program
// that knows how its endpoints were configured can replace this text with more specific advice.
const RemedyUnreachable = rpcerr.RemedyUnreachable

// ReasonOf returns the Reason of an *Error. It returns "" if err is nil, and ReasonInternal if err
// has any other type.
func ReasonOf(err error) Reason { return rpcerr.ReasonOf(err) }
