// Package twophase commits transactions that write keys of several ranges. It has what a range does
// with each command of the protocol, and the records that it keeps: first every range that is
// written prepares its part and locks the keys, then the range with the lowest key, the primary,
// records the outcome, and the others take it over. The package is pure. It knows neither how
// commands travel nor who sends them.
package twophase

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Part is what an attempt writes in one range: its lowest and its highest logical key. The lowest
// is the part's anchor, under which the range keeps the record of the attempt. The part with the
// lowest anchor is the primary.
type Part struct{ First, Last []byte }

// Prewrite prepares a part of an attempt: it locks the keys that the part writes, or marks what it
// is about in partitions. A range has either keys or partitions, and so has a part. The stamp is
// the lowest timestamp at which the attempt may commit.
type Prewrite struct {
	Attempt  base.Attempt
	Primary  []byte         // the anchor of the primary
	Snapshot base.Timestamp // at which the client read; 0: it read nothing
	// those reads that lie within the keys that this part writes. The others are repeated later
	Reads    []base.Span
	Writes   []mvcc.Write    // in the order of their keys
	Items    []timeline.Item // by partition
	Implicit bool            // of the primary: the attempt is committed once all parts are prepared
	Parts    []Part          // of the primary: all parts, itself first; else none
}

// Anchor returns the anchor of the part.
func (p *Prewrite) Anchor() []byte { return p.Part().First }

// Part returns the lowest and the highest logical key of the part.
func (p *Prewrite) Part() Part {
	if n := len(p.Items); n > 0 {
		return Part{First: keys.Partition(p.Items[0].Partition), Last: keys.Partition(p.Items[n-1].Partition)}
	}
	return Part{First: p.Writes[0].Key, Last: p.Writes[len(p.Writes)-1].Key}
}

// Size returns how many bytes the part writes, about.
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

// Resolve brings outcomes of attempts to a range.
type Resolve struct{ Outcomes []Outcome }

// Outcome is how an attempt ended.
type Outcome struct {
	Attempt   base.Attempt
	Anchor    []byte         // of the part whose record is in the range; nil: the range has only locks of the attempt
	Committed base.Timestamp // 0: aborted
	Spans     []base.Span    // where the range may have locks of the attempt
	Last      bool           // nobody needs the primary's record any more
}

// Probe asks for the record of a part. If there is none, the attempt can no longer be prepared
// there.
type Probe struct {
	Attempt base.Attempt
	Anchor  []byte
}

// Sweep removes records that only keep late messages out, once these are refused anyway.
type Sweep struct{}

// Close lets a range, and all that split from it, refuse new writes for good. What is prepared
// there can still be resolved.
type Close struct{}

// State is what a record says about an attempt. On disk; never renumber.
type State uint8

const (
	Prepared State = iota + 1
	Committed
	Aborted
)

// Record is what a range knows of a part.
type Record struct {
	State    State
	At       base.Timestamp // of a prepared part: its stamp; of a committed attempt: its commit timestamp
	Primary  bool
	Implicit bool   // see Prewrite
	Parts    []Part // of the primary
}

// Response is the answer to a Prewrite, to a Probe, to each outcome of a Resolve, and to a Close.
type Response struct {
	Record // as it stands after the command. Aborted also stands for a part that came too late to be prepared
	// of a Prewrite: the request took effect At this timestamp, by an earlier attempt or at once.
	// The part is not prepared
	Done bool
	// of a Prewrite that ended with an error: the part is not prepared, and no message is under way
	// that could still do so
	Never bool
	Left  bool // of a Close: transactions still need the range
}
