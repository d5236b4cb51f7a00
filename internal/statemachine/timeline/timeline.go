// Package timeline is the events half of the state machine: partitions as ordered
// timelines on disk, groups with their cursors and acked windows. It is pure: it reads
// and writes through the view it is given, and the range's clock comes with the call.
package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Level is the feature level of a range from which on commands do all that this package says (K10).
// Below it, cancels do not reach dead letters, new groups wait for acks of cancelled events, and an
// event that replaces another needs room for both.
const Level = 3

// Header is one name and value that travels with an event.
type Header struct {
	Name  string
	Value []byte
}

// NewEvent is an event as a publisher hands it in.
type NewEvent struct {
	MessageID   string // optional
	OrderingKey []byte // optional
	Headers     []Header
	Payload     []byte
	DueMS       int64 // requested due time, milliseconds since 1970; 0: none
	DelayMS     int64 // added to the range's clock at apply; used if DueMS is 0
	// Replace says that a pending event with this message id moves and becomes this one.
	Replace bool
	// Expects says that the last event of this ordering key must have the sequence LastSeq, or that
	// there is none if LastSeq is -1.
	Expects bool
	LastSeq int64
	// OnlyIf is the guard; empty: there is none. Groups get the event only if it holds when the
	// event is due. See Guard.
	OnlyIf []byte
	// RetryAfterMS is set by the orderer if the topic gets too many events: this one is refused,
	// and may be tried again after so many milliseconds. The orderer drops the rest of it.
	RetryAfterMS int64
}

// Batch holds the events that one publish command adds to one partition.
type Batch struct {
	Partition base.PartitionID
	Events    []NewEvent
	// Parts says which requests the events belong to, in their order; nil: to none.
	Parts []Part
}

// Part is the events of one request in a batch. All tries of a request have the same parts, so a
// part is added once (K10).
type Part struct {
	Request base.RequestID // zero: the part is tried once
	First   uint32         // index of its first event in the request
	Events  uint32         // how many
	Atomic  bool           // all are published, or none
	New     bool           // surely no try of it was applied before, so none is looked for; it is not in the command
}

// Publish adds events to partitions of one range.
type Publish struct {
	Batches []Batch
	Old     bool // the range is below Level; it is not in the command
	Marked  bool // transactions may have marks in the range; it is not in the command
}

// Published answers one NewEvent, in the order of the batches and their events.
type Published struct {
	Outcome   PublishOutcome
	Position  base.Position // where the event stands, or the one that has its id; zero if it was not published
	Handle    base.Position // where it stood when it was published
	LastSeq   int64         // of the ordering key, with OutcomeConflict; -1 if it has no event
	Rejection *fault.Error  // why it was not published, with OutcomeConflict and OutcomeRejected
}

// PublishOutcome is what became of a NewEvent. On disk; never renumber.
type PublishOutcome uint8

// Outcomes of a NewEvent.
const (
	OutcomePublished PublishOutcome = 1 // it is a new event
	OutcomeDuplicate PublishOutcome = 2 // its message id is taken; nothing was done
	OutcomeReplaced  PublishOutcome = 3 // it took the place of the pending event with its message id
	OutcomeConflict  PublishOutcome = 4 // the last event of its ordering key is another than expected
	OutcomeRejected  PublishOutcome = 5 // the topic does not take it
)

// Event is an event as it stands in a timeline.
type Event struct {
	Position    base.Position
	Handle      base.Position  // its position when it was published; with the partition, its identity
	Revision    base.Timestamp // stamp of the command that wrote this value
	Flags       Flags
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	OnlyIf      []byte         // its guard; empty: it has none
	Decided     base.Timestamp // when the guard was evaluated; 0: not yet
}

// Flags mark an event. On disk; never renumber.
type Flags uint8

// Flags.
const (
	FlagCancelled Flags = 1 << iota
	FlagSkipped         // its guard did not hold
	FlagGuarded         // it has a guard
)

// Withdrawn says that no subscriber gets the event.
func (f Flags) Withdrawn() bool { return f&(FlagCancelled|FlagSkipped) != 0 }
