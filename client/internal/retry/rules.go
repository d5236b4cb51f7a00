// Package retry says after which errors the client tries again, and how long it waits. It has no
// state; package transport applies its rules to calls.
package retry

import (
	"errors"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Class says which effect a second execution of a call would have.
type Class uint8

// These are the classes of calls.
const (
	Idempotent    Class = iota // a read
	Unhedged                   // a read that is too expensive to send to two servers at once
	Deduplicated               // a write with a request ID
	Rerunnable                 // a write without a request ID that may be executed twice
	NonIdempotent              // a write without a request ID that must not be
)

// Writes reports whether the call changes the cluster.
func (k Class) Writes() bool { return k >= Deduplicated }

// scope says which attempts the client retries after an error.
type scope uint8

const (
	ifNotSent    scope = iota // those that never reached a server
	ifRepeatable              // also those of any class but NonIdempotent
	always
	never
)

// rule says how the client reacts to an error with some reason.
type rule struct {
	retry    scope
	failOver bool // another server may do better
	// conclusive is set if the error proves that no earlier attempt of the write took effect. Most
	// do not, because their cause, such as an expired token, may have arisen after that attempt.
	conclusive bool
}

// rules is the table in clients/writing-a-client.md, which clients in other
// languages implement too. A reason that it does not list has the zero rule.
var rules = map[rpcerr.Reason]rule{
	rpcerr.ReasonNotLeader:     {retry: always},
	rpcerr.ReasonBusy:          {retry: always},
	rpcerr.ReasonUninitialized: {retry: always, failOver: true},

	rpcerr.ReasonUnavailable:    {retry: ifRepeatable, failOver: true},
	rpcerr.ReasonStopped:        {retry: ifRepeatable, failOver: true},
	rpcerr.ReasonUnknownOutcome: {retry: ifRepeatable, failOver: true},
	"range_not_found":           {retry: ifRepeatable, failOver: true},
	"wrong_range":               {retry: ifRepeatable},
	"restamp":                   {retry: ifRepeatable},
	"locked":                    {retry: ifRepeatable},

	rpcerr.ReasonDeadline:        {retry: never},
	rpcerr.ReasonCancelled:       {retry: never},
	rpcerr.ReasonClosed:          {retry: never},
	rpcerr.ReasonUnauthenticated: {retry: never},
	rpcerr.ReasonUnimplemented:   {retry: never},

	// A range returns these only after it has checked that no earlier attempt was applied. An
	// invalid request was invalid in the earlier attempts too.
	rpcerr.ReasonInvalid:       {retry: never, conclusive: true},
	rpcerr.ReasonCompareFailed: {retry: never, conclusive: true},
	rpcerr.ReasonConflict:      {retry: never, conclusive: true},
	rpcerr.ReasonItemRefused:   {retry: never, conclusive: true},
	rpcerr.ReasonCompacted:     {retry: never, conclusive: true},
	"future_revision":          {retry: never, conclusive: true},
}

// MayRetry reports whether the client may retry a call of this class that failed with e.
func (k Class) MayRetry(e *rpcerr.Error) bool {
	scope := rules[e.Reason].retry
	if scope == never || rpcerr.ContextEnded(e) {
		return false
	}
	return rpcerr.IsNotSent(e) || scope == always || scope == ifRepeatable && k != NonIdempotent
}

// ShouldFailOver reports whether another server may do better.
func ShouldFailOver(e *rpcerr.Error) bool { return rpcerr.IsNotSent(e) || rules[e.Reason].failOver }

// Conclusive reports whether e proves that no earlier attempt of a write took effect.
func Conclusive(e *rpcerr.Error) bool { return rpcerr.IsRejected(e) && rules[e.Reason].conclusive }

// Transient reports whether a server's error may be temporary. An expired deadline counts as
// temporary. A server returns that error for a subscribe or ack request while it has no quorum.
func Transient(e *rpcerr.Error) bool {
	return Idempotent.MayRetry(e) || e.Reason == rpcerr.ReasonDeadline
}

// Outage reports whether err was caused by the state of the cluster, rather than by the events of a
// batch.
func Outage(err error) bool {
	var e *rpcerr.Error
	if !errors.As(err, &e) || e == nil || rpcerr.NeverStarted(e) {
		return false
	}
	switch rpcerr.RejectedFor(e) {
	case rpcerr.ReasonUnknownOutcome, rpcerr.ReasonDiskFull, rpcerr.ReasonQuotaExceeded, rpcerr.ReasonRateLimited:
		return true
	case rpcerr.ReasonUnauthenticated:
		// Retry, because the client will log in again. This cannot loop forever: if the login
		// fails, the subscription ends.
		return true
	}
	return Transient(e) || rpcerr.IsFromProxy(e)
}

// ClusterDown reports whether err indicates a cluster outage. Use it for errors of calls that the
// application's function made outside its transaction. It is stricter than Outage: it returns false
// for quota and authentication errors. There is no reason to expect that retrying such a call would
// help.
func ClusterDown(err error) bool {
	reason := rpcerr.RejectedFor(err)
	return Outage(err) && reason != "quota_exceeded" && reason != rpcerr.ReasonUnauthenticated
}
