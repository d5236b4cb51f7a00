package command

import (
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Level is the highest feature level that this binary supports (K12). A release must increment
// Level if it adds a kind of command or changes a command's semantics. It must also record the new
// level in that command's row of the kinds table. This ensures that no replica receives a command
// that it does not understand during a rolling upgrade.
const Level = 4

// ChainLevel is the feature level from which all nodes support chain replication.
const ChainLevel = 2

// ExceptLevel is the feature level from which nodes understand wire.HeartbeatReply.Except. That
// field lists the ranges that a node's read lease for chain replication does not cover.
const ExceptLevel = 3

// EndLevel is the feature level from which all nodes can permanently close the log of a deleted
// range to new entries.
const EndLevel = 3

// TakenLevel is the feature level from which all nodes track whether a delivered event has reached
// the consuming application, and whether that application is stuck.
const TakenLevel = 3

// AccessLevel is the feature level from which all nodes enforce access control.
const AccessLevel = 3

// HistoryLevel is the feature level from which all nodes support keyspaces that compact their
// history automatically.
const HistoryLevel = 3

// NamesLevel is the feature level from which nodes can decode wire.Problem.Nodes and
// wire.Problem.Ranges, which list the nodes and ranges that a reported cluster problem affects.
const NamesLevel = 3

// OutcomesLevel is the feature level from which nodes can count events by their outcome.
const OutcomesLevel = 3

// FollowLevel is the feature level from which all nodes support following a topic. A client that
// follows a topic receives events in order of due time. It receives each event once the event is
// due and no earlier event can still appear.
const FollowLevel = 3

// UpdateLevel is the feature level from which all nodes support optimistic transactions
// (mvcc.Update).
const UpdateLevel = 3

// TwophaseLevel is the feature level from which all nodes support transactions over several ranges.
const TwophaseLevel = 3

// GuardLevel is the feature level from which all nodes support events with guards.
const GuardLevel = 3

// LoadLevel is the feature level from which all nodes support restoring ranges from a backup.
const LoadLevel = 3

// NameRefLevel is the feature level from which all nodes support event guards (conditions on keys)
// that refer to their keyspace by name (catalogue.NameRef).
const NameRefLevel = 4

// CancelIfPendingLevel is the feature level from which all nodes support transactions that cancel
// an event only if it is pending.
const CancelIfPendingLevel = 4

// ChangeOnceLevel is the feature level from which all nodes accept request IDs on the commands that
// cancel or reschedule events.
const ChangeOnceLevel = 4

// ChangedLevel is the feature level from which all nodes support mvcc.RangeOptions.Changed.
const ChangedLevel = 4

// TraceLevel is the feature level from which all nodes support mvcc.Write.Trace.
//
// This level also changes how a gateway commits a compare/then/else transaction that spans several
// ranges. Before the commit, the gateway searches for other attempts of the same request.
const TraceLevel = 4

// Level returns the feature level that a range must reach before a command of this kind is appended
// to its log. The parameter `all` is the highest level that every node supports.
//
// Some kinds changed their semantics at a later level. Once every node supports that later level,
// Level requires it too.
func (k Kind) Level(all uint32) uint32 {
	if changed := k.row().changedAt; changed <= all {
		return max(k.row().level, changed)
	}
	return k.row().level
}

// Supports returns an error if level is higher than this binary's feature level. The parameter what
// names the object that requires the level, such as "range 7", for the error message.
func Supports(level uint32, what string) error {
	if level <= Level {
		return nil
	}
	return fault.New(fault.Unimplemented,
		"%s requires feature level %d, but this version of Almanac supports only levels up to %d", what, level, Level).
		WithRemedy("run a newer version on this node")
}
