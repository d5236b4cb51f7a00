// Package fault defines the error type that all of Almanac uses. An error has a kind for programs
// to inspect, a sentence that describes the failure, and a remedy that suggests an action. It may
// also name the node to which the caller should redirect. The package does not depend on the error
// codes of any API: the gateways translate each kind into their API's code.
package fault

import (
	"errors"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Kind classifies an error. Nodes send kinds to each other, so the values must never change.
type Kind uint8

const (
	Internal       Kind = iota + 1 // a broken invariant or an unexpected failure
	Invalid                        // the request is invalid and can never succeed
	NotFound                       // the named object does not exist
	AlreadyExists                  // the named object already exists
	CompareFailed                  // a comparison in the request was false
	TooLarge                       // the request exceeds a documented limit
	NotLeader                      // this replica is not the range's leader; see Error.Leader
	RangeNotFound                  // this node has no replica of the range
	WrongRange                     // the range does not own the key, or its span has changed
	Restamp                        // the command needs a new timestamp, later than the range's last write
	Locked                         // another transaction holds a lock
	UnknownOutcome                 // the write may or may not have taken effect
	Unavailable                    // there is no quorum, no oracle or no connection; retry later
	Deadline                       // the caller's deadline expired; Error.Text says what the node was waiting for
	Busy                           // a bounded queue is full; back off before retrying
	Compacted                      // the read timestamp is below the GC threshold
	FutureRevision                 // the read timestamp is above every timestamp that the oracle has issued
	Corrupt                        // data has a wrong checksum or cannot be parsed
	WrongCluster                   // the peer belongs to another cluster
	Uninitialized                  // this node belongs to no cluster yet
	Unimplemented                  // the feature or format is not supported by this version
	Stopped                        // the node is shutting down
	DiskFull                       // the disk has no space for writes
	Cancelled                      // the caller cancelled the request
	// CrossRange means that a transaction touches keys in several ranges, and so needs two-phase
	// commit. The router reports it to the coordinator.
	CrossRange
	Conflict         // the data has changed since the caller read it
	QuotaExceeded    // a topic or keyspace has reached its storage quota
	RateLimited      // a topic's rate limit was exceeded; see Error.RetryAfterMS
	Unauthenticated  // the caller's credentials are missing or invalid
	PermissionDenied // the caller lacks a permission that the call requires
	ItemRefused      // an event operation in a transaction was rejected; see Error.Item
)

var reasons = [...]string{
	Internal: "internal", Invalid: "invalid_argument", NotFound: "not_found",
	AlreadyExists: "already_exists", CompareFailed: "compare_failed", TooLarge: "too_large",
	NotLeader: "not_leader", RangeNotFound: "range_not_found", WrongRange: "wrong_range",
	Restamp: "restamp", Locked: "locked", UnknownOutcome: "unknown_outcome",
	Unavailable: "unavailable", Deadline: "deadline_exceeded", Busy: "busy",
	Compacted: "compacted", FutureRevision: "future_revision", Corrupt: "corrupt",
	WrongCluster: "wrong_cluster", Uninitialized: "uninitialized",
	Unimplemented: "unimplemented", Stopped: "stopped", DiskFull: "disk_full",
	Cancelled: "cancelled", CrossRange: "cross_range", Conflict: "conflict",
	QuotaExceeded: "quota_exceeded", RateLimited: "rate_limited",
	Unauthenticated: "unauthenticated", PermissionDenied: "permission_denied",
	ItemRefused: "item_refused",
}

// String returns the kind's reason code, for example "compare_failed". Errors in JSON use the same
// codes.
func (k Kind) String() string {
	if int(k) < len(reasons) && reasons[k] != "" {
		return reasons[k]
	}
	return fmt.Sprintf("kind_%d", uint8(k))
}

// Error is the type of all Almanac errors.
type Error struct {
	Kind   Kind
	Text   string       // one sentence that describes the failure, without a final period
	Remedy string       // the suggested action; may be empty
	Leader base.NodeID  // the node that leads the range, if known
	Range  base.RangeID // the range that the error is about, if any
	// Routes holds range descriptors from the node that returned the error. It is set in errors
	// that redirect the caller, so that the caller can correct its route cache.
	Routes []base.RangeDescriptor
	// RetryAfterMS is how long the caller should wait before it retries, in milliseconds; 0 if that
	// is unknown.
	RetryAfterMS int64
	// Holder identifies the transaction that holds a lock. It is set only in a Locked error, and
	// only if that transaction spans several ranges.
	Holder *base.Holder
	Item   *Item // set if Kind is ItemRefused; identifies the rejected operation
	Cause  error // may be nil; it is not sent to other nodes
}

// Item identifies the event operation (publish, cancel, move or ack) that made a transaction fail.
// It also holds the result that the operation would have returned outside a transaction.
type Item struct {
	Index uint32 // index in the transaction's list of items
	// Result is the operation's result. Its type depends on the operation:
	//   - publish: timeline.PublishOutcome
	//   - cancel or move: timeline.ChangeResult
	//   - ack: timeline.Outcome
	Result uint8
	Reason Kind // why the topic rejected a publish or a move; otherwise 0
	// LastSeq is set if a conditional publish failed because it expected a different sequence
	// number. It holds the actual sequence number of the last event with the same ordering key. It
	// is -1 if that key has no event.
	LastSeq int64
}

// Error implements error.
func (e *Error) Error() string {
	s := e.Text
	if s == "" {
		s = e.Kind.String()
	}
	if e.Cause != nil {
		s += ": " + e.Cause.Error()
	}
	return s
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Cause }

// Is lets errors.Is match by kind: errors.Is(err, New(k, "")) is true for any error of kind k.
func (e *Error) Is(target error) bool {
	var t *Error
	return errors.As(target, &t) && t.Kind == e.Kind && t.Text == ""
}

// New returns an error of kind k.
func New(k Kind, format string, args ...any) *Error {
	return &Error{Kind: k, Text: fmt.Sprintf(format, args...)}
}

// Wrap returns an error of kind k that wraps the error `cause`.
func Wrap(k Kind, cause error, format string, args ...any) *Error {
	return &Error{Kind: k, Text: fmt.Sprintf(format, args...), Cause: cause}
}

// WithRemedy sets the remedy and returns e.
func (e *Error) WithRemedy(format string, args ...any) *Error {
	e.Remedy = fmt.Sprintf(format, args...)
	return e
}

// OnRange sets the range and returns e.
func (e *Error) OnRange(r base.RangeID) *Error {
	e.Range = r
	return e
}

// NotLeaderOf returns the error with which a replica rejects a request because it does not lead
// range r. The argument `leader` is the node that does, or 0 if that is unknown.
func NotLeaderOf(r base.RangeID, leader base.NodeID) *Error {
	e := New(NotLeader, "this node does not lead range %d", r)
	e.Range, e.Leader = r, leader
	return e
}

// KindOf returns the kind of err. It returns Internal if err is not an *Error, and 0 if err is
// nil.
func KindOf(err error) Kind {
	if err == nil {
		return 0
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Kind
	}
	return Internal
}

// As returns err as an *Error. It wraps an error of any other type in an *Error of kind Internal.
func As(err error) *Error {
	if err == nil {
		return nil
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	return Wrap(Internal, err, "internal error")
}
