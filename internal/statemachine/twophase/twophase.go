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

// Part is the portion of a commit attempt that one range handles. First and Last are the lowest and
// the highest logical key that the attempt writes there. First is called the anchor: the range
// stores the part's transaction record under that key. The part with the lowest anchor is the
// primary.
type Part struct{ First, Last []byte }

// Prewrite is the first phase of a two-phase commit in one range. In a keyspace's range, it locks
// the keys that the transaction writes. In a topic's range, it locks the events that the
// transaction changes. The attempt may commit only at or above the timestamp of the Prewrite
// command.
type Prewrite struct {
	Attempt  base.Attempt
	Primary  []byte         // the key under which the primary range stores its transaction record
	Snapshot base.Timestamp // the client's read timestamp; 0 if it read nothing
	// Reads lists the keys in Writes that the transaction has also read. The coordinator validates
	// the rest of the read set later, with a Check request.
	Reads  []base.Span
	Writes []mvcc.Write    // sorted by key
	Items  []timeline.Item // sorted by partition
	// Implicit selects a parallel commit: the attempt is committed as soon as all of its prewrites
	// have succeeded. Implicit is set only in the primary's prewrite.
	Implicit bool
	Parts    []Part // all participants, starting with the primary; set only in the primary's prewrite
}

// Anchor returns the lowest key that the prewrite locks. The range stores the transaction record
// under this key.
func (p *Prewrite) Anchor() []byte { return p.Part().First }

// Part returns the lowest and the highest logical key that the prewrite locks.
func (p *Prewrite) Part() Part {
	if n := len(p.Items); n > 0 {
		return Part{First: keys.Partition(p.Items[0].Partition), Last: keys.Partition(p.Items[n-1].Partition)}
	}
	return Part{First: p.Writes[0].Key, Last: p.Writes[len(p.Writes)-1].Key}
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

// Resolve is the second phase of the commit. It delivers the outcomes of one or more attempts to a
// range.
type Resolve struct{ Outcomes []Outcome }

// Outcome is the decision to commit or abort an attempt.
type Outcome struct {
	Attempt base.Attempt
	// Anchor is the key under which this range stores the attempt's transaction record. It is nil
	// if the range has locks of the attempt but no record, which can happen after a split.
	Anchor    []byte
	Committed base.Timestamp // the commit timestamp; 0 means abort
	Spans     []base.Span    // where the range may hold locks of the attempt
	Last      bool           // all ranges have resolved their locks, so the primary can delete its record
}

// Probe requests an attempt's transaction record from one range. If there is no record, the probe
// aborts the attempt in that range, so that a delayed prewrite cannot succeed there.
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

// Record is the transaction record that a participating range stores for a commit attempt.
type Record struct {
	State    State
	At       base.Timestamp // the prewrite timestamp if prepared; the commit timestamp if committed
	Primary  bool
	Implicit bool   // the attempt is a parallel commit; see Prewrite.Implicit
	Parts    []Part // all participants of the attempt; set only on the primary
}

// Response is a range's response to a Prewrite, a Probe, a Close, or one outcome of a Resolve.
type Response struct {
	// Record is the transaction record after the command. If a prewrite arrives after its attempt
	// has expired, no record is stored, but State is reported as Aborted.
	Record
	// Done is set after a Prewrite if the request has already committed, at the timestamp At.
	// Either an earlier attempt committed it, or this prewrite was a one-phase commit. The prewrite
	// then leaves no locks.
	Done bool
	// NeverPrepared is set by the sender of a failed Prewrite, not by the range. It means that the
	// prewrite has not taken effect, and that no copy of it is still in flight.
	NeverPrepared bool
	InUse         bool // set in the response to a Close if transactions still depend on the range
}
