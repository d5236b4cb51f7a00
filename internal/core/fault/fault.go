// Package fault defines each error of Almanac once. An error has a kind for programs, a
// sentence that says what was wrong, a remedy that says what to do, and perhaps the node that
// can help. The package does not know the error codes of any API: the gateways translate kinds.
package fault

import (
	"errors"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Kind classifies an error. Nodes send it to each other, so the numbers never change.
type Kind uint8

const (
	Internal       Kind = iota + 1 // a broken invariant or an unexpected failure
	Invalid                        // the request can never succeed as it is
	NotFound                       // the named thing does not exist
	AlreadyExists                  // the named thing exists already
	CompareFailed                  // a compare in the request did not hold
	TooLarge                       // above a documented limit
	NotLeader                      // this replica is not the range's orderer; see Leader
	RangeNotFound                  // this node has no replica of the range
	WrongRange                     // the range does not own the key, or its span epoch has changed
	Restamp                        // apply refused a stamp that is not above the range's last one
	Locked                         // another transaction holds a lock
	UnknownOutcome                 // the write may or may not have been done
	Unavailable                    // there is no quorum, no oracle or no connection; try again later
	Deadline                       // the caller's time ran out; the text says what the node waited for
	Busy                           // a bounded queue is full; wait before trying again
	Compacted                      // a read below the horizon of history
	FutureRevision                 // a read above what the oracle has issued
	Corrupt                        // data has a wrong checksum or cannot be parsed
	WrongCluster                   // the peer belongs to another cluster
	Uninitialized                  // this node belongs to no cluster yet
	Unimplemented                  // not built yet
	Stopped                        // the node is shutting down
	DiskFull                       // the disk has no space for writes
	Cancelled                      // the caller gave up
	// a transaction touches keys of several ranges, and not all nodes know how to do that
	CrossRange
	Conflict         // something changed since the caller last saw it
	QuotaExceeded    // a topic has as many bytes as it may
	RateLimited      // a topic gets more events than it may; see RetryAfterMS
	Unauthenticated  // the caller does not prove who he is
	PermissionDenied // the caller has no grant for it
	ItemRefused      // a transaction's publish, cancel, move or ack cannot be done; see Item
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

// String returns the reason code of the kind, as in JSON errors, for example "compare_failed".
func (k Kind) String() string {
	if int(k) < len(reasons) && reasons[k] != "" {
		return reasons[k]
	}
	return fmt.Sprintf("kind_%d", uint8(k))
}

// Error is the type of all errors of Almanac.
type Error struct {
	Kind   Kind
	Text   string       // one sentence that says what was wrong, without a period at the end
	Remedy string       // what to do about it; may be empty
	Leader base.NodeID  // the node that orders the range, if known
	Range  base.RangeID // the range that the error is about, if any
	// Routes are ranges as the answering node knows them. An error that sends the caller elsewhere
	// has them, so that the caller can correct its routes.
	Routes []base.RangeDescriptor
	// RetryAfterMS is how long the caller should wait before it tries again, in milliseconds; 0 if
	// that is unknown.
	RetryAfterMS int64
	// of the lock that a Locked error is about, if it is one of a transaction over several ranges
	Holder *base.Holder
	Item   *Item // which item an ItemRefused error is about
	Cause  error // may be nil; other nodes don't get it
}

// Item says which item of a transaction was refused, and what the plain call would have answered.
type Item struct {
	Index uint32 // in the transaction's list
	// timeline.PublishOutcome to a publish, timeline.Answer to a cancel or a move, timeline.Outcome
	// to an ack
	Result  uint8
	Reason  Kind  // of a publish or a move that the topic does not take; else 0
	LastSeq int64 // of the ordering key, if a publish expected another; -1 if it has no event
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

// Is makes errors.Is compare kinds, so New(k, "") works as a pattern.
func (e *Error) Is(target error) bool {
	var t *Error
	return errors.As(target, &t) && t.Kind == e.Kind && t.Text == ""
}

// New returns an error of kind k.
func New(k Kind, format string, args ...any) *Error {
	return &Error{Kind: k, Text: fmt.Sprintf(format, args...)}
}

// Wrap returns an error of kind k with a cause.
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

// NotLeaderOf returns the error of a replica that is not the orderer of its range. leader is
// the orderer's node, or 0.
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
	var e *Error
	if errors.As(err, &e) {
		return e.Kind
	}
	return Internal
}

// As returns err as an *Error. If it is not one, As wraps it as Internal.
func As(err error) *Error {
	if err == nil {
		return nil
	}
	var e *Error
	if errors.As(err, &e) {
		return e
	}
	return Wrap(Internal, err, "internal error")
}
