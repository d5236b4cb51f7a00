// Package twophase implements Percolator-style two-phase commit, with a parallel-commit fast path,
// for transactions that span several ranges.
//
// In the first phase, each range that the transaction writes prepares its part by validating and
// locking the keys (Prewrite). In the second phase, the range with the lowest key, the primary,
// records the outcome, and the other ranges then resolve their locks accordingly (Resolve).
//
// The package contains the commands as a range applies them, the records that it stores, and the
// Coordinator and Recovery state machines. It is deterministic and does no I/O of its own: package
// txn sends the messages. DESIGN.md explains the protocol.
package twophase

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Part describes the writes of a commit attempt in one range by their lowest and highest logical
// key. The lowest key is the part's anchor, under which the range stores the part's transaction
// record. The part with the lowest anchor is the primary.
type Part struct{ First, Last []byte }

// Prewrite is the first phase of the commit for one part. It locks the keys that the part writes
// or, in a topic, marks the events that it changes. A part contains either keys or events, as a
// range does. The timestamp of the command is the lowest at which the attempt may commit.
type Prewrite struct {
	Attempt  base.Attempt
	Primary  []byte         // anchor key of the primary part
	Snapshot base.Timestamp // the client's read timestamp; 0 if it read nothing
	// Reads are the keys of the read set that this part also writes. The coordinator validates the
	// rest of the read set later, with a Check.
	Reads  []base.Span
	Writes []mvcc.Write    // sorted by key
	Items  []timeline.Item // sorted by partition
	// Implicit selects a parallel commit: the attempt is committed as soon as all parts are
	// prepared. It is set only on the primary.
	Implicit bool
	Parts    []Part // all parts, starting with the primary; set only on the primary
}

// Anchor returns the lowest key of the part, under which its transaction record is stored.
func (p *Prewrite) Anchor() []byte { return p.Part().First }

// Part returns the lowest and the highest logical key of the part.
func (p *Prewrite) Part() Part {
	if n := len(p.Items); n > 0 {
		return Part{First: keys.Partition(p.Items[0].Partition), Last: keys.Partition(p.Items[n-1].Partition)}
	}
	return Part{First: p.Writes[0].Key, Last: p.Writes[len(p.Writes)-1].Key}
}

// Size returns the approximate number of bytes that the part writes.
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
	// Anchor locates the transaction record of the part in this range. It is nil if the range holds
	// only locks of the attempt, which happens after a split.
	Anchor    []byte
	Committed base.Timestamp // the commit timestamp; 0 means abort
	Spans     []base.Span    // where the range may hold locks of the attempt
	Last      bool           // all parts are resolved, so the primary record can be deleted
}

// Probe requests the transaction record of a part. If there is none, the probe aborts the part, so
// that the attempt can no longer be prepared there.
type Probe struct {
	Attempt base.Attempt
	Anchor  []byte
}

// Sweep deletes the abort records of expired attempts. Those records exist only to reject delayed
// prewrites, and a prewrite of an expired attempt is rejected anyway.
type Sweep struct{}

// Close makes a range, and any range later split off from it, reject new writes permanently. Parts
// that are already prepared there can still be resolved.
type Close struct{}

// State is the state of a transaction record. The values are stored on disk and must never be
// renumbered.
type State uint8

const (
	Prepared State = iota + 1
	Committed
	Aborted
)

// Record is the transaction record that a range stores for one part of an attempt.
type Record struct {
	State    State
	At       base.Timestamp // the prewrite timestamp if prepared; the commit timestamp if committed
	Primary  bool
	Implicit bool   // the attempt is a parallel commit; see Prewrite.Implicit
	Parts    []Part // all parts of the attempt; set only on the primary
}

// Response is a range's response to a Prewrite, a Probe, a Close, or one outcome of a Resolve.
type Response struct {
	// Record is the part's record after the command. Its state is also Aborted if a prewrite
	// arrived after the attempt had expired.
	Record
	// Done is set after a Prewrite if the request has taken effect at timestamp At, either through
	// an earlier attempt or through a one-phase commit. The part is then not prepared.
	Done bool
	// NeverPrepared is set by the host after a failed Prewrite if the part is not prepared and no
	// message that could still prepare it is in flight.
	NeverPrepared bool
	InUse         bool // after a Close: transactions still depend on the range
}
