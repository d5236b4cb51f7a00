package command

import (
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Level is the highest feature level that this version knows (K10). A version that brings a kind of
// command, or changes what one means, raises it and puts the new level into the row of that kind.
// So no replica meets a command that others understand and it does not.
const Level = 4

// ChainLevel is the feature level from which on all nodes can hold replicas of chains.
const ChainLevel = 2

// ExceptLevel is the feature level from which on nodes read which ranges a lease leaves out.
const ExceptLevel = 3

// EndLevel is the feature level from which on all nodes know ranges whose logs end for good.
const EndLevel = 3

// TakenLevel is the feature level from which on all nodes know which deliveries no application
// took, and which applications hang.
const TakenLevel = 3

// AccessLevel is the feature level from which on all nodes look at the rights of callers.
const AccessLevel = 3

// HistoryLevel is the feature level from which on all nodes know keyspaces that give up their
// history by themselves.
const HistoryLevel = 3

// NamesLevel is the feature level from which on nodes read which nodes and ranges a problem of
// placement names.
const NamesLevel = 3

// OutcomesLevel is the feature level from which on nodes can count events by what became of them.
const OutcomesLevel = 3

// FollowLevel is the feature level from which on all nodes can say what falls due for good.
const FollowLevel = 3

// UpdateLevel is the feature level from which on all nodes know updates that rest on earlier reads.
const UpdateLevel = 3

// TwophaseLevel is the feature level from which on all nodes know transactions over several ranges.
const TwophaseLevel = 3

// GuardLevel is the feature level from which on all nodes know events with guards.
const GuardLevel = 3

// LoadLevel is the feature level from which on all nodes know ranges that are restored from
// backups.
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
// looks for other attempts of a one-shot transaction before it commits one.
const TraceLevel = 4

// Level returns the feature level that a range must have before its log may hold a command of this
// kind. all is the one that all nodes support: if a later level changed what the command does, the
// range gets that first, as soon as it can.
func (k Kind) Level(all uint32) uint32 {
	if changed := k.row().changedAt; changed <= all {
		return max(k.row().level, changed)
	}
	return k.row().level
}

// Supports returns an error if this version does not know all that a feature level allows. What has
// the level comes before the error's text.
func Supports(level uint32, what string) error {
	if level <= Level {
		return nil
	}
	return fault.New(fault.Unimplemented,
		"%s uses features of level %d, and this version of Almanac knows those up to %d", what, level, Level).
		WithRemedy("run a newer version on this node")
}
