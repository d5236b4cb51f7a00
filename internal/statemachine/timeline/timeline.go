// Package timeline is the part of the replicated state machine that stores events. Each partition
// of a topic is a timeline: a sequence of events ordered by due time. Each consumer group has a
// cursor in the timeline, a window of out-of-order acks, a retry list and a dead-letter queue.
//
// The package is deterministic and keeps no state between calls. It reads and writes only through
// the storage interface that the caller provides. The caller also passes in the range clock, which
// is the range's replicated current time.
package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Level is the lowest feature level (K12) at which commands behave as this package documents. A
// range at a lower level differs in three ways:
//   - Cancelling an event does not cancel its copies in dead letters.
//   - A new group's cursor does not skip cancelled events.
//   - Replacing an event needs quota for both the old and the new event.
const Level = 3

// Header is a name-value pair attached to an event.
type Header struct {
	Name  string
	Value []byte
}

// NewEvent is an event as submitted by a publisher.
type NewEvent struct {
	MessageID   string // optional
	OrderingKey []byte // optional
	Headers     []Header
	Payload     []byte
	DueMS       int64 // requested due time in Unix milliseconds; 0 to use DelayMS
	DelayMS     int64 // delay from the range's replicated time when the command is applied; used if DueMS is 0
	// Replace makes this event replace the pending event with the same message ID, instead of being
	// dropped as a duplicate. The new event keeps the old event's stable identifier (Event.Handle).
	Replace bool
	// Expects makes the publish conditional (expect_last): the last event with this ordering key
	// must have the sequence number LastSeq. If LastSeq is -1, the key must have no event.
	Expects bool
	LastSeq int64
	// OnlyIf is the encoded guard (a condition on keys), or empty if there is none. The event is
	// delivered only if the guard holds when the event is due. See guard.go.
	OnlyIf []byte
	// RetryAfterMS is set by the leader if the event exceeds the topic's rate limit. Such an event
	// is rejected, and the client may retry after this many milliseconds. The leader clears the
	// event's other fields.
	RetryAfterMS int64
}

// Batch holds the events that one publish command adds to one partition.
type Batch struct {
	Partition base.PartitionID
	Events    []NewEvent
	// Parts records which request each event came from. Each Part covers the next run of
	// consecutive elements of Events. Parts is nil if the events belong to no request.
	Parts []Part
}

// Part is a run of events in a Batch that belong to one request. It is the unit of deduplication:
// every attempt of a request is divided into the same parts, so each part is applied once (K10).
type Part struct {
	Request base.RequestID // zero if the part is never retried
	First   uint32         // index of the part's first event in the request
	Events  uint32         // number of events in this part of the batch
	Atomic  bool           // publish all of the events or none
	// New is set if it is certain that no earlier attempt of the request was applied. The state
	// machine can then skip the lookup of the deduplication record. The field is not encoded in the
	// command.
	New bool
}

// Publish is the command that adds events to partitions of one range.
type Publish struct {
	Batches []Batch
	// Old selects the older behaviour of the command. It is set if the range's feature level is
	// below this package's constant Level. The field is not encoded in the command.
	Old bool
	// Marked is set if transactions may hold locks in the range, so that the command must check for
	// locks. The field is not encoded in the command.
	Marked bool
}

// Published is the result of publishing one NewEvent. A command's results are in the order of its
// batches and their events.
type Published struct {
	Outcome PublishOutcome
	// Position is the event's position, or zero if the event was rejected. For a duplicate, it is
	// the position of the earlier event with the same message ID.
	Position base.Position
	Handle   base.Position // position at which the event was first published; identifies it even after a reschedule
	// LastSeq is set for OutcomeConflict. It is the sequence number of the ordering key's last
	// event, or -1 if the key has no event.
	LastSeq   int64
	Rejection *fault.Error // the reason for OutcomeConflict or OutcomeRejected
}

// PublishOutcome is the outcome of publishing a NewEvent. The values are stored on disk; never
// renumber them.
type PublishOutcome uint8

// Outcomes of a NewEvent.
const (
	OutcomePublished PublishOutcome = 1 // the event was added
	OutcomeDuplicate PublishOutcome = 2 // an earlier event has the same message ID; nothing was changed
	OutcomeReplaced  PublishOutcome = 3 // the event replaced the pending event with the same message ID
	OutcomeConflict  PublishOutcome = 4 // the publish expected a different last event for its ordering key (LastSeq)
	OutcomeRejected  PublishOutcome = 5 // the event was rejected; see Published.Rejection
)

// Event is an event as stored in a timeline.
type Event struct {
	Position    base.Position
	Handle      base.Position  // position at publish time; identifies the event within its partition
	Revision    base.Timestamp // timestamp of the command that wrote this value
	Flags       Flags
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	OnlyIf      []byte         // the encoded guard (a condition on keys); empty if there is none
	Decided     base.Timestamp // when the guard (the event's condition on keys) was evaluated; 0 if not yet
}

// Flags is a bit set of an event's flags. The values are stored on disk; never renumber them.
type Flags uint8

// Flags.
const (
	FlagCancelled Flags = 1 << iota
	FlagSkipped         // the event's guard (its condition on keys) evaluated to false
	FlagGuarded         // the event has a guard (a condition on keys that decides whether it is delivered)
)

// Withdrawn reports whether the event must not be delivered, because it is cancelled or its guard
// was false.
func (f Flags) Withdrawn() bool { return f&(FlagCancelled|FlagSkipped) != 0 }
