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
//   - Cancelling an event does not cancel its copies in dead-letter queues.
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
	DelayMS     int64 // used if DueMS is 0; counts from the range's clock reading when the command is applied
	// Replace selects what happens if a pending event has the same message ID. If Replace is set,
	// this event replaces the pending one and keeps its stable ID, Event.Handle. Otherwise this
	// event is dropped as a duplicate.
	Replace bool
	// Expects makes the publish conditional; the API calls this expect_last. The publish succeeds
	// only if the last event with the same ordering key has the sequence number LastSeq. If LastSeq
	// is -1, there must be no event with that key.
	Expects bool
	LastSeq int64
	// OnlyIf is the event's encoded guard, or empty if it has none. A guard is a condition on keys.
	// The event is delivered only if the condition holds when the event falls due. See guard.go.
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
	// Parts records which request each event came from. It divides the slice Events into
	// consecutive groups, one per Part. Parts is nil if the events belong to no request.
	Parts []Part
}

// Part is a sequence of consecutive events in a Batch that come from the same request.
// Deduplication works on whole parts. Every attempt of a request is divided into the same parts, so
// each part is applied only once (K10).
type Part struct {
	Request base.RequestID // zero if the part is never retried
	First   uint32         // index that this part's first event has in the original request
	Events  uint32         // number of events in this part of the batch
	Atomic  bool           // publish all of the events or none
	// New is set if no earlier attempt of the request can have been applied. The state machine then
	// skips the deduplication lookup. The field is not encoded in the command.
	New bool
}

// Publish is the command that adds events to topic partitions. All of those partitions must be in
// the same range.
type Publish struct {
	Batches []Batch
	// Old makes the command keep its legacy behaviour. It is set if the range's feature level is
	// below timeline.Level. The field is not encoded in the command.
	Old bool
	// Marked is set if transactions might hold locks in the range. The command must then check for
	// locks. The field is not encoded in the command.
	Marked bool
	// KeepJobs is set from WaitingLevel on. It is not part of the encoded command.
	KeepJobs bool
	// Workflows is set from WorkflowLevel on. It is not part of the encoded command.
	Workflows bool
}

// Published is the result of publishing one NewEvent. A Publish command returns its results in the
// same order as its events, batch by batch.
type Published struct {
	Outcome PublishOutcome
	// Position is the event's position, or zero if the event was rejected. For a duplicate, it is
	// the position of the earlier event with the same message ID.
	Position base.Position
	Handle   base.Position // the event's original position, which still identifies it after a reschedule
	// LastSeq is set for OutcomeConflict. It is the sequence number of the ordering key's last
	// event, or -1 if the key has no event.
	LastSeq   int64
	Rejection *fault.Error // the reason for OutcomeConflict or OutcomeRejected
}

// PublishOutcome is the outcome of publishing a NewEvent. The values are stored on disk; never
// renumber them.
type PublishOutcome uint8

// These are the possible outcomes of publishing an event.
const (
	OutcomePublished PublishOutcome = 1 // the event was added
	OutcomeDuplicate PublishOutcome = 2 // an earlier event has the same message ID; nothing was changed
	OutcomeReplaced  PublishOutcome = 3 // the event replaced the pending event with the same message ID
	OutcomeConflict  PublishOutcome = 4 // the ordering key's last event is not the one that NewEvent.LastSeq expects
	OutcomeRejected  PublishOutcome = 5 // the event was rejected; see Published.Rejection
)

// Event is an event as stored in a timeline.
type Event struct {
	Position    base.Position
	Handle      base.Position  // the event's original position, which is its stable ID within the partition
	Revision    base.Timestamp // timestamp of the command that wrote this value
	Flags       Flags
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	OnlyIf      []byte         // the encoded guard (a condition on keys); empty if there is none
	Decided     base.Timestamp // when the event's guard condition was evaluated; 0 if not yet
}

// Flags is a bit set of an event's flags. The values are stored on disk; never renumber them.
type Flags uint8

// These are the flags of an event.
const (
	FlagCancelled Flags = 1 << iota
	FlagSkipped         // the event's guard condition was false
	FlagGuarded         // the event is delivered only if its guard, a condition on keys, holds
)

// Withdrawn reports whether the event must not be delivered. That is the case if it was cancelled,
// or if its guard condition was false.
func (f Flags) Withdrawn() bool { return f&(FlagCancelled|FlagSkipped) != 0 }
