// Package command is the deterministic replicated state machine of a range. It defines three
// things: the encoding of a command in the log (the envelope), the range's state record, and the
// function Apply. It does no I/O of its own. It delegates keys to package mvcc, events to package
// timeline, and transactions over several ranges to package twophase.
package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Header is the fixed-size part at the start of every encoded command.
type Header struct {
	Kind    Kind
	Version uint8 // version of the command's semantics
	// RequestAttempt holds the request ID by which retries are deduplicated (K10). It is used by
	// transactions and by commands that cancel or reschedule events. A publish command may combine
	// several requests, so it stores their IDs in its body instead.
	base.RequestAttempt
	// SpanEpoch is the version of the range's key span at the time when the command was built. It
	// is 0 in commands that the leader itself creates for its own range.
	SpanEpoch uint64
	// Timed tells the leader to fill in the field Time. The leader must use a timestamp that it
	// requests from the timestamp oracle after receiving the command.
	Timed bool
	// Lazy is set if no client waits for the command. The leader may then delay the command
	// briefly, to append it to the log together with another command.
	Lazy      bool
	Timestamp base.Timestamp // the commit timestamp, set by the leader; 0 if this kind of command has none
	Time      base.Timestamp // the time to which the command advances the range's replicated clock; 0 if unset
}

// Command is a decoded log command. Reads and Writes list the keys and spans that the command may
// read or write, whichever branch of a transaction runs. Encode derives both lists from the body.
type Command struct {
	Header
	Reads  []base.Span
	Writes []base.Span
	Body   any // pointer to the body type for this Kind (see kinds); nil if the Kind has no body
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
	Bound         base.Timestamp       // upper bound of issued timestamps; system range only (T3)
	FeatureLevel  uint32
	Policy        base.TopicPolicy // policy of the range's topic, if it has one
	Live          int64            // size of the keys and their newest values, in bytes; see CountLive
	// the value of Descriptor.SpanEpoch when Live was counted; if they differ, Live is inexact
	LiveEpoch uint64
	// Next is the replication protocol that the range is switching to, or 0 if it is not switching.
	// The replica applies no further entries until the switch is complete.
	Next base.Protocol
	// Old is the size in bytes of the superseded versions and tombstones in this replica's store.
	// OldEpoch is the value of Descriptor.SpanEpoch when that size was measured. If the two epochs
	// differ, Old is inexact. Old and OldEpoch can differ between replicas, because each replica
	// runs MVCC garbage collection independently (K8).
	Old      int64
	OldEpoch uint64
	// Locks counts the locks that two-phase commits hold in the range: locks on keys, and intent
	// records for events.
	//
	// Closing is set if the range rejects new writes because its keyspace or topic is being
	// deleted.
	Locks   uint64
	Closing bool
	// Loading identifies the restore from a backup that is in progress, or is zero if there is
	// none. During a restore, the range rejects almost all commands except Load.
	//
	// Gaps lists the periods for which the range has no MVCC history because it was restored from a
	// backup. It is nil if there are none.
	Loading Restore
	Gaps    *Gaps
	Unknown []byte // fields written by a newer version, preserved verbatim
}

// Result is the result of applying a command. The fields from Txn to Responses are specific to the
// command's kind, and at most one of them is set.
type Result struct {
	// Rejection is set if the command was rejected, in which case it changed no keys or events.
	// Typical error kinds are WrongRange, Compacted, and Restamp. Restamp means that the command's
	// commit timestamp was too low.
	Rejection *fault.Error
	Timestamp base.Timestamp // the commit timestamp, if the command has one
	Clock     base.Timestamp // the range's clock after the command
	Txn       *mvcc.TxnResult
	Published []timeline.Published
	Outcomes  []timeline.Outcome    // for a Settle or a DeadLetterOp: one for each listed event, in order
	Changes   []timeline.Changed    // for a command that cancels or reschedules events
	Split     *base.RangeDescriptor // for a split: the new range
	// for two-phase commit; a Resolve command has one for each transaction, other commands have one
	Responses []twophase.Response
}

// Outcome returns err if it is not nil, and otherwise the command's rejection. It returns nil if
// the command took effect.
func (r *Result) Outcome(err error) error {
	if err == nil && r.Rejection != nil {
		return r.Rejection
	}
	return err
}
