// Package command is a range's deterministic state machine: the envelope every
// command travels in, the range's state record, and Apply. It is pure; keys are
// delegated to mvcc, events to timeline, and transactions over several ranges to twophase.
package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Header is the fixed part of the envelope (K10).
type Header struct {
	Kind    Kind
	Version uint8 // of the command's semantics
	// of a transaction, a cancel or a move; the parts of a publish have their own in the body
	base.RequestAttempt
	SpanEpoch uint64 // of the range as the proposer knows it; 0 in the orderer's own commands
	Timed     bool   // the orderer sets Time, from an oracle fetch that began after the command came
	// nobody waits for it, so the orderer may append it a moment later, with another command
	Lazy      bool
	Timestamp base.Timestamp // commit timestamp, set by the orderer; 0: unstamped
	Time      base.Timestamp // raises the clock; 0: none
}

// Command is a decoded envelope. Reads and Writes list the keys and spans that any
// branch may read and may write; Encode derives them from the body.
type Command struct {
	Header
	Reads  []base.Span
	Writes []base.Span
	Body   any // a pointer to the type in the kind's row; nil if the kind has no body
}

// State is a range's replicated state beside its keys, with the last entry that this replica has
// applied and what it knows of its own store. Each batch of changes also writes it, as the range's
// state record.
type State struct {
	Descriptor    base.RangeDescriptor // range id, span, epochs, protocol, replicas
	Replica       base.ReplicaID       // this replica
	Applied       base.LogMark         // last applied entry
	LastTimestamp base.Timestamp       // highest stamp applied (K3)
	Clock         base.Timestamp       // highest stamp or time applied (E2)
	GCThreshold   base.Timestamp       // reads below it are refused (K8)
	Bound         base.Timestamp       // oracle's persisted bound; system range only (T3)
	FeatureLevel  uint32
	Policy        base.TopicPolicy // of the range's topic, if it has one
	Live          int64            // changes with mvcc.LiveBytes; see CountLive
	LiveEpoch     uint64           // the span epoch at which Live equals mvcc.LiveBytes
	// Next is the protocol by which the range goes on. The replica applies nothing more before
	// that. 0: the range goes on as it is.
	Next base.Protocol
	// Old changes with mvcc.OldBytes of this replica's store, and OldEpoch is the span epoch at
	// which it equals that. Replicas differ in both, because each collects old versions by itself
	// (K8).
	Old      int64
	OldEpoch uint64
	// Locks is the number of keys here that transactions over several ranges have locked, and
	// Closing says that the range takes no new writes, because its keyspace is being deleted.
	Locks   uint64
	Closing bool
	// Loading is the restore that the range is part of: it takes hardly anything but Loads. Zero:
	// none. Gaps are what earlier ones have left out; nil: nothing.
	Loading Restore
	Gaps    *Gaps
	Unknown []byte // fields that a later version wrote, preserved
}

// Result is the result of a command. At most one of the answers is set, by the command's
// kind.
type Result struct {
	// Rejection is set when the command had no effect but the applied index: Restamp,
	// WrongRange, or the reason why its body was refused (for example Compacted).
	Rejection *fault.Error
	Timestamp base.Timestamp // the commit timestamp, if stamped
	Clock     base.Timestamp // the range's clock after the command
	Txn       *mvcc.TxnResult
	Published []timeline.Published
	Outcomes  []timeline.Outcome    // of a Settle or Letters, in the order of its parts
	Changes   []timeline.Changed    // of a cancel or a move
	Split     *base.RangeDescriptor // the new range
	Responses []twophase.Response   // about transactions over several ranges: one for each outcome, or a single one
}

// Outcome returns why a command had no effect: err, or else its refusal; nil if it had.
func (r *Result) Outcome(err error) error {
	if err == nil && r.Rejection != nil {
		return r.Rejection
	}
	return err
}
