package timeline

import (
	"hash/fnv"

	"github.com/almanacdb/almanac/internal/core/base"
)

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
	// Replace makes this event replace an earlier one with the same message ID, instead of being
	// dropped as a duplicate. If that one is pending, this event keeps its Event.Handle.
	Replace bool
	// UniqueWhileUnfinished makes this event a duplicate exactly if the newest event with its
	// message ID is unfinished or dead, whatever the deduplication window.
	UniqueWhileUnfinished bool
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
	// Predecessors lists the replaced events that a group must finish before it receives this one,
	// in order. It needs FlagReplacement, and is not sent between nodes.
	Predecessors []base.Position
}

// Flags is a bit set of an event's flags. The values are stored on disk; never renumber them.
type Flags uint8

// These are the flags of an event.
const (
	FlagCancelled   Flags = 1 << iota
	FlagSkipped           // the event's guard condition was false
	FlagGuarded           // the event is delivered only if its guard, a condition on keys, holds
	FlagReplacement       // the event was published with NewEvent.Replace
	FlagReplaced          // a newer event has replaced this one, which may have been running then
)

// InReplacement reports whether the event must not run together with another of its message ID.
func (f Flags) InReplacement() bool { return f&(FlagReplacement|FlagReplaced) != 0 }

// Withdrawn reports whether the event must not be delivered. That is the case if it was cancelled,
// or if its guard condition was false.
func (f Flags) Withdrawn() bool { return f&(FlagCancelled|FlagSkipped) != 0 }

// KeyHash returns a non-zero hash of an ordering key, or 0 if the key is empty.
func KeyHash(key []byte) uint64 {
	if len(key) == 0 {
		return 0
	}
	h := fnv.New64a()
	_, _ = h.Write(key)
	return max(1, h.Sum64())
}

// ignoresWindow reports whether the event can be published although its message ID is taken.
func (e *NewEvent) ignoresWindow() bool { return e.Replace || e.UniqueWhileUnfinished }
