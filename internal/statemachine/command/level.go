package command

import (
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Level is the highest feature level that this binary supports (K12). A release that adds a kind of
// command, or changes the semantics of one, increments Level and puts the new level into that
// kind's row. As a result, no replica receives a command that it does not understand during a
// rolling upgrade.
const Level = 4

// ChainLevel is the feature level from which all nodes support chain replication.
const ChainLevel = 2

// ExceptLevel is the feature level from which nodes understand the list of ranges that their chain
// lease excludes.
const ExceptLevel = 3

// EndLevel is the feature level from which all nodes support ending the log of a range permanently.
const EndLevel = 3

// TakenLevel is the feature level from which all nodes track which deliveries no application has
// taken, and which applications are stuck.
const TakenLevel = 3

// AccessLevel is the feature level from which all nodes enforce access control.
const AccessLevel = 3

// HistoryLevel is the feature level from which all nodes support keyspaces that compact their
// history automatically.
const HistoryLevel = 3

// NamesLevel is the feature level from which nodes understand the lists of affected nodes and
// ranges in a problem that placement reports.
const NamesLevel = 3

// OutcomesLevel is the feature level from which nodes can count events by their outcome.
const OutcomesLevel = 3

// FollowLevel is the feature level from which all nodes support following a topic, which returns
// events once it is final that they are due.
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

// NameRefLevel is the feature level from which all nodes resolve catalogue.NameRef in guards.
const NameRefLevel = 4

// CancelIfPendingLevel is the feature level from which all nodes support transactions that cancel
// an event only if it is pending.
const CancelIfPendingLevel = 4

// ChangeOnceLevel is the feature level from which all nodes accept request IDs on cancels and
// moves.
const ChangeOnceLevel = 4

// ChangedLevel is the feature level from which all nodes support mvcc.RangeOptions.Changed.
const ChangedLevel = 4

// TraceLevel is the feature level from which all nodes support mvcc.Write.Trace, and every gateway
// searches for other attempts of a one-shot transaction before it commits one.
const TraceLevel = 4

// Level returns the feature level that a range must reach before a command of this kind is appended
// to its log. all is the level that all nodes support. If the kind's semantics changed at a level
// that all nodes support, the range is raised to that level first.
func (k Kind) Level(all uint32) uint32 {
	if changed := k.row().changedAt; changed <= all {
		return max(k.row().level, changed)
	}
	return k.row().level
}

// Supports returns an error if level is higher than this binary's feature level. what describes the
// object that has the level, and starts the error message.
func Supports(level uint32, what string) error {
	if level <= Level {
		return nil
	}
	return fault.New(fault.Unimplemented,
		"%s requires feature level %d, but this version of Almanac supports only levels up to %d", what, level, Level).
		WithRemedy("run a newer version on this node")
}
