// Package twophase implements Percolator-style two-phase commit, with a parallel-commit fast path,
// for transactions that span several ranges.
//
// In the first phase (Prewrite), each participating range validates and locks the keys that the
// transaction writes there. The range with the lowest written key is the primary. In the second
// phase (Resolve), the primary records the outcome, and the other ranges then resolve their locks
// accordingly.
//
// The package contains the commands that a range applies, the records that a range stores, and the
// Coordinator and Recovery state machines. The package is deterministic and does no I/O of its own:
// package txn sends the messages. DESIGN.md explains the protocol.
package twophase

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Part describes the keys that a commit attempt writes in one range. First is the lowest of those
// logical keys, and Last is the highest. First is also called the anchor, because the range stores
// its transaction record under that key. The part with the lowest anchor is the primary.
type Part struct{ First, Last []byte }

// Prewrite is the command for the first phase of a two-phase commit. It applies to one range. In a
// keyspace's range, it locks the keys that the transaction writes. In a topic's range, it locks the
// events that the transaction changes. The transaction's commit timestamp must be at least the
// timestamp of this command.
type Prewrite struct {
	Attempt  base.Attempt
	Primary  []byte         // the key under which the primary range stores its transaction record
	Snapshot base.Timestamp // the client's read timestamp; 0 if it read nothing
	// Reads lists the keys that the transaction has read and that are also in Writes. The
	// coordinator validates the transaction's other reads later, with a Check request.
	Reads  []base.Span
	Writes []mvcc.Write    // sorted by key
	Items  []timeline.Item // sorted by partition
	// Implicit selects a parallel commit, in which the transaction counts as committed as soon as
	// all of its prewrites have succeeded. The field is set only in the prewrite for the primary
	// range.
	Implicit bool
	Parts    []Part // all participating ranges, primary first; set only in the prewrite for the primary
	// ReportOutcomes requests Response.Outcomes.
	ReportOutcomes bool
}

// Anchor returns the lowest key that the prewrite locks. The range stores the transaction record
// under this key.
func (p *Prewrite) Anchor() []byte { return p.Part().First }

// Part returns the lowest and the highest logical key that the prewrite locks. The delete of a span
// counts as its first key, because the lock on that key decides the outcome of the span lock.
func (p *Prewrite) Part() Part {
	if n := len(p.Items); n > 0 {
		return Part{First: keys.Partition(p.Items[0].Partition), Last: keys.Partition(p.Items[n-1].Partition)}
	}
	return Part{First: p.Writes[0].Key, Last: p.Writes[len(p.Writes)-1].Key}
}

// Span returns the smallest span that contains everything that the prewrite locks.
func (p *Prewrite) Span() base.Span {
	if n := len(p.Writes); n > 0 {
		return base.Span{Start: p.Writes[0].Key, End: p.Writes[n-1].Span().End}
	}
	part := p.Part()
	return base.Span{Start: part.First, End: base.PointSpan(part.Last).End}
}

// Size returns the approximate size of the prewrite's keys, values and event payloads, in bytes.
func (p *Prewrite) Size() (n int) {
	for i := range p.Writes {
		n += len(p.Writes[i].Key) + len(p.Writes[i].Value)
	}
	for i := range p.Items {
		if e := p.Items[i].Publish; e != nil {
			n += len(e.Payload)
		}
	}
	return n
}

// Resolve is the command for the second phase of a two-phase commit. It tells a range to commit or
// abort one or more transaction attempts.
type Resolve struct{ Outcomes []Outcome }

// Outcome is the decision to commit or abort one attempt of a transaction.
type Outcome struct {
	Attempt base.Attempt
	// Anchor is the key of the attempt's transaction record in this range. It is nil if the attempt
	// has locks in this range but no record. That can happen after a split.
	Anchor    []byte
	Committed base.Timestamp // the commit timestamp; 0 means abort
	Spans     []base.Span    // the key spans in which the attempt might hold locks
	Last      bool           // all ranges have resolved their locks, so the primary can delete its record
}

// Probe is the command that asks one range for the transaction record of a commit attempt. If there
// is no record, the probe aborts the attempt in that range, so that a delayed prewrite cannot
// succeed there.
type Probe struct {
	Attempt base.Attempt
	Anchor  []byte
}

// Sweep is the command that deletes the abort records of expired commit attempts. Those records
// exist only to reject delayed prewrites, and a prewrite of an expired attempt is rejected anyway.
type Sweep struct{}

// Close makes a range reject new writes permanently. Ranges that are later split off from it are
// closed too. Transactions that already hold locks in the range can still commit or abort.
type Close struct{}

// State is the state of a transaction record. The values are stored on disk and must never be
// renumbered.
type State uint8

const (
	Prepared State = iota + 1
	Committed
	Aborted
)

// Record is a transaction record. Each participating range stores one for each commit attempt.
type Record struct {
	State    State
	At       base.Timestamp // the prewrite timestamp if prepared; the commit timestamp if committed
	Primary  bool
	Implicit bool   // the attempt is a parallel commit; see Prewrite.Implicit
	Parts    []Part // all participants of the attempt; set only on the primary
}

// Response is the result of a Prewrite, Probe or Close command. A Resolve command returns one
// Response for each of its outcomes.
type Response struct {
	// Record is the transaction record after the command was applied. A prewrite that arrives after
	// its attempt has expired stores no record, but its response still has the State Aborted.
	Record
	// Done is set in the response to a Prewrite if the request has already committed. The prewrite
	// then leaves no locks in this range. The field At then holds the commit timestamp. This
	// happens if an earlier attempt committed the request, or if this prewrite was a one-phase
	// commit.
	Done bool
	// NeverPrepared means that a failed Prewrite has not taken effect, and that no copy of it is
	// still in flight. The sender of the Prewrite sets this field; the range never does.
	NeverPrepared bool
	InUse         bool // in the response to a Close command: transactions still depend on the range
	// Outcomes has one entry for each of Prewrite.Items, which is 0 unless the item publishes. The
	// range does not store the list, so the response to a repeated Prewrite lacks it.
	Outcomes []timeline.PublishOutcome
}
