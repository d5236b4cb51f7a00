// Package command is the deterministic replicated state machine of a range. It defines three
// things: the encoding of a command in the log (the envelope), the range's state record, and the
// function Apply. It does no I/O of its own. It delegates keys to package mvcc, events to package
// timeline, and transactions over several ranges to package twophase.
package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Header is the fixed-size part at the start of every encoded command.
type Header struct {
	Kind    Kind
	Version uint8 // version of the command's semantics
	// RequestAttempt holds the request ID, which is used to deduplicate retries (K10). Transactions
	// set it, and so do commands that cancel or reschedule events. A publish command can combine
	// several requests, so it stores their IDs in its body instead.
	base.RequestAttempt
	// SpanEpoch is the version of the range's boundaries for which the command was built. It is 0
	// in commands that the leader creates internally.
	SpanEpoch uint64
	// Timed tells the leader to fill in the field Time. The leader must use a timestamp that it
	// requests from the timestamp oracle after receiving the command.
	Timed bool
	// Lazy is set if no client is waiting for the command. The leader is then free to delay it
	// briefly and batch it with another command.
	Lazy      bool
	Timestamp base.Timestamp // the commit timestamp, set by the leader; 0 if this kind of command has none
	Time      base.Timestamp // the command advances the range's replicated clock to this time; 0 if unset
}

// Command is a decoded log command. Reads and Writes list all spans that the command could read or
// write, including both branches of a transaction. Encode derives both lists from the body.
type Command struct {
	Header
	Reads  []base.Span
	Writes []base.Span
	Body   any // points to the body, whose type depends on Kind (see kinds); nil if there is no body
}

// State is the replicated state of a range, apart from its keys and events. It also holds this
// replica's last applied entry and statistics about its local store. State is stored as the range's
// state record, which is rewritten with every batch of applied commands.
type State struct {
	Descriptor    base.RangeDescriptor // range ID, span, epochs, protocol, replicas
	Replica       base.ReplicaID       // this replica
	Applied       base.LogMark         // last applied entry
	LastTimestamp base.Timestamp       // highest commit timestamp applied (K3)
	Clock         base.Timestamp       // the range clock: the highest Timestamp or Time of any applied command (E2)
	GCThreshold   base.Timestamp       // reads below this timestamp are rejected (K8)
	Bound         base.Timestamp       // the oracle issues no timestamps beyond this limit; system range only (T3)
	FeatureLevel  uint32
	Policy        base.TopicPolicy // policy of the range's topic, if it has one
	Lead          base.Lead        // how far Clock is ahead of real time; only in a topic's range (T6)
	Live          int64            // size of the keys and their newest values, in bytes; see CountLive
	// LiveEpoch is the value that Descriptor.SpanEpoch had when Live was measured. If the span
	// epoch has changed since then, Live is inexact.
	LiveEpoch uint64
	// Next is the replication protocol that the range is switching to, or 0 if it is not switching.
	// The replica applies no further entries until the switch is complete.
	Next base.Protocol
	// Old is the size in bytes of the superseded versions and tombstones in this replica's store.
	// OldEpoch is the value that Descriptor.SpanEpoch had when Old was measured. If the span epoch
	// has changed since then, Old is inexact.
	//
	// Both fields can differ between replicas, because each replica runs MVCC garbage collection
	// independently (K8).
	Old      int64
	OldEpoch uint64
	// Locks is the number of locks that two-phase commits hold in the range. It counts both the
	// locks on keys and the intent records for events.
	//
	// Closing is set while the range's keyspace or topic is being deleted. The range then rejects
	// new writes.
	Locks   uint64
	Closing bool
	// SpanLocks holds the large deletes that are in progress in the range.
	SpanLocks mvcc.SpanLocks
	splitOff  mvcc.SpanLocks // the span locks that the last split left for Inherit; not stored
	// Loading identifies the restore that is in progress, or is zero if there is none. During a
	// restore, the range rejects almost all commands except Load.
	//
	// Gaps lists the time periods that are missing from the range's MVCC history because of a
	// restore. It is nil if there are none.
	Loading Restore
	Gaps    *Gaps

	// FrozenFor is the span epoch at which the left neighbour will absorb this range, or 0 if the
	// range is not frozen. MergedAt is the span epoch at which this range last absorbed its right
	// neighbour, or 0.
	FrozenFor, MergedAt uint64
	Unknown             []byte // fields written by a newer version, preserved verbatim
}

// Result is the result of applying a command. At most one of the fields Txn, Published, Outcomes,
// Changes, Split, Responses and Leases is set, depending on the command's kind.
type Result struct {
	// Rejection is set if the command was rejected, in which case it changed no keys or events.
	// Typical error kinds are WrongRange, Compacted, and Restamp. Restamp means that the command's
	// commit timestamp was too low.
	Rejection *fault.Error
	Timestamp base.Timestamp // the commit timestamp, if the command has one
	Clock     base.Timestamp // the range's clock after the command
	Txn       *mvcc.TxnResult
	Published []timeline.Published
	Outcomes  []timeline.Outcome    // for Settle and DeadLetterOp commands: one outcome per event, in order
	Changes   []timeline.Changed    // for a command that cancels or reschedules events
	Split     *base.RangeDescriptor // for a split: the new range
	// Responses holds the results of a two-phase commit command. A Resolve command has one response
	// per transaction. The other two-phase commit commands have a single response.
	Responses []twophase.Response
	Leases    []lease.Result // one result per operation on key leases
}

// Outcome combines the two ways in which a command can fail. It returns err if that is not nil, and
// otherwise r.Rejection. A nil result means that the command took effect.
func (r *Result) Outcome(err error) error {
	if err == nil && r.Rejection != nil {
		return r.Rejection
	}
	return err
}
