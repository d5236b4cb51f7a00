package command

import (
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Level is the highest feature level that this binary supports (K12). During a rolling upgrade,
// feature levels keep replicas from receiving commands that they do not understand.
//
// If a release adds a kind of command or changes a command's semantics, it must increment Level. It
// must also record the new level for that command in the table `kinds`.
const Level = 9

// AutomaticLevel is the highest feature level that a cluster reaches as soon as all its nodes
// support it. Every later level waits until an upgrade is finalized.
const AutomaticLevel = 4

// ChainLevel is the feature level that introduced chain replication.
const ChainLevel = 2

// ExceptLevel is the feature level that introduced wire.HeartbeatReply.Except. In chain
// replication, each node has a read lease. That field lists the ranges that are excluded from the
// lease.
const ExceptLevel = 3

// EndLevel is the feature level that introduced closing the log of a deleted range. A closed log
// never accepts another entry.
const EndLevel = 3

// TakenLevel is the feature level that introduced tracking the progress of consuming applications.
// From this level on, nodes know whether a delivered event has reached the application, and whether
// the application is stuck.
const TakenLevel = 3

// AccessLevel is the feature level that introduced access control.
const AccessLevel = 3

// HistoryLevel is the feature level that introduced automatic compaction of a keyspace's history.
const HistoryLevel = 3

// NamesLevel is the feature level that introduced wire.Problem.Nodes and wire.Problem.Ranges. These
// fields list the nodes and ranges that are affected by a cluster problem.
const NamesLevel = 3

// OutcomesLevel is the feature level that introduced counting events by their outcome.
const OutcomesLevel = 3

// FollowLevel is the feature level that introduced following a topic. A client that follows a topic
// receives its events in order of due time. An event is sent once it is due and no earlier event
// can still be added.
const FollowLevel = 3

// UpdateLevel is the feature level that introduced optimistic transactions (mvcc.Update).
const UpdateLevel = 3

// TwophaseLevel is the feature level that introduced transactions that span several ranges.
const TwophaseLevel = 3

// GuardLevel is the feature level that introduced event guards. A guard is a condition on keys that
// decides whether an event is delivered.
const GuardLevel = 3

// LoadLevel is the feature level that introduced restoring ranges from a backup.
const LoadLevel = 3

// NameRefLevel is the feature level that lets an event's guard condition refer to a keyspace by
// name. See catalogue.NameRef.
const NameRefLevel = 4

// CancelIfPendingLevel is the feature level that lets a transaction cancel an event on the
// condition that the event is still pending.
const CancelIfPendingLevel = 4

// ChangeOnceLevel is the feature level that added request IDs to the commands that cancel or
// reschedule events.
const ChangeOnceLevel = 4

// ChangedLevel is the feature level that introduced mvcc.RangeOptions.Changed.
const ChangedLevel = 4

// TraceLevel is the feature level that introduced mvcc.Write.Trace.
//
// This level also affects compare/then/else transactions that span several ranges. From this level
// on, a gateway searches for other attempts of the same request before it commits.
const TraceLevel = 4

// ScheduleLevel is the feature level that introduced recurring schedules.
const ScheduleLevel = 4

// PushLevel is the feature level that introduced consumer groups that push their events to a URL.
const PushLevel = 4

// WatchLevel is the feature level that introduced watches (wire.MethodChanges).
const WatchLevel = 4

// KeyLeaseLevel is the feature level that introduced key leases.
const KeyLeaseLevel = 4

// NoCountLevel is the feature level that introduced mvcc.RangeOptions.NoCount.
const NoCountLevel = 4

// SessionWindowLevel is the feature level that introduced wire.SessionOpen.Window.
const SessionWindowLevel = 4

// TracedCallLevel is the feature level that introduced wire.Call.Trace.
const TracedCallLevel = 4

// LimitsLevel is the feature level that introduced the rate limits of users and the quotas of
// keyspaces.
const LimitsLevel = 4

// MergeLevel is the feature level that introduced merges, load reports and splits by load.
const MergeLevel = 4

// NextSeqLevel is the feature level that introduced wire.EventRead.NextSeqs.
const NextSeqLevel = 5

// WebhookPrefixLevel is the feature level that introduced catalogue.WebhookPrefixes.
const WebhookPrefixLevel = 5

// IncarnationLevel is the feature level that introduced rbac.User.Incarnation.
const IncarnationLevel = 5

// SnoozeLevel is the feature level that introduced timeline.FailureSnooze.
const SnoozeLevel = 5

// JobsLevel is the feature level that introduced wire.MethodJobs and timeline.DeadLetterOp.Retry.
const JobsLevel = timeline.JobsLevel

// PublishOutcomesLevel is the feature level that introduced twophase.Prewrite.ReportOutcomes.
const PublishOutcomesLevel = 5

// ProtobufLevel is the feature level from which nodes encode control messages in protobuf.
const ProtobufLevel = 5

// FlowLevel is the feature level that introduced the flow limits of consumer groups, and
// timeline.Policy.RetryLimitSet.
const FlowLevel = timeline.FlowLevel

// SleepLevel is the feature level from which idle Raft groups hibernate.
const SleepLevel = 5

// RepairLevel is the feature level from which nodes verify their files and repair single replicas.
const RepairLevel = 5

// RelayLevel is the feature level from which nodes relay messages around broken links.
const RelayLevel = 6

// LastDayOffsetLevel is the feature level that introduced days such as L-3 in cron rules.
const LastDayOffsetLevel = 6

// RoamingLevel is the feature level from which a stream's member can be a timeline.RoamingMember,
// its deliveries have IDs, and leaders pass on their timeline.Terms.
const RoamingLevel = 6

// UnansweredLevel is the feature level that introduced wire.Delivery.Unanswered.
const UnansweredLevel = 6

// SupplyLevel is the feature level that adds wire.SessionOpened.More.
const SupplyLevel = 6

// NodeHealthLevel is the feature level from which heartbeats report slow disks and unreachable
// peers.
const NodeHealthLevel = 6

// SnapshotKeepaliveLevel is the feature level that introduced wire.MethodSnapshotKeepalive.
const SnapshotKeepaliveLevel = 6

// ReplaceLevel is the feature level from which an empty range can replace a lost one. See
// ReplacementEpoch.
const ReplaceLevel = 6

// NoOverlapLevel is the feature level that introduced schedules whose runs do not overlap.
const NoOverlapLevel = 7

// BackupIntervalLevel is the feature level that introduced catalogue.LastBackup.IntervalMS.
const BackupIntervalLevel = 7

// RestoreWaitLevel is the feature level that introduced clusters that wait for a restore.
const RestoreWaitLevel = 7

// MedianClockLevel is the feature level that introduced wire.HeartbeatReply.Clock.
const MedianClockLevel = 7

// SucceededLevel is the feature level that introduced wire.EventRead.Succeeded.
const SucceededLevel = 7

// EndedJobsLevel is the feature level from which leaders name the jobs that have ended.
const EndedJobsLevel = 7

// SpreadLevel is the feature level from which the placement service spreads each keyspace and topic
// over the nodes, and splits the active topics of a cluster that has grown.
const SpreadLevel = 8

// ExtendedWindowLevel is the feature level from which slow commits extend the oracle's window (T3).
const ExtendedWindowLevel = 8

// UniqueLevel is the feature level that introduced timeline.NewEvent.UniqueWhileUnfinished.
const UniqueLevel = 9

// ControlLevel is the feature level that introduced the connections for signs of life and for
// forwarded writes, and wire.MethodQueued.
const ControlLevel = 9

// SharedCountLevel is the feature level that introduced wire.MethodCount.
const SharedCountLevel = 9

// Level returns the feature level that a range must reach before its log can accept this kind of
// command. The parameter `all` is the highest level that every node supports.
//
// The semantics of some commands changed at a later level. For such a command, Level returns that
// later level as soon as every node supports it.
func (k Kind) Level(all uint32) uint32 {
	level := k.row().level
	for _, changed := range k.row().changedAt {
		if changed <= all {
			level = max(level, changed)
		}
	}
	return level
}

// Supports returns an error if this binary does not support the given feature level. The argument
// `what` appears in the error message. It names the object that requires the level, such as "range
// 7".
func Supports(level uint32, what string) error {
	if level <= Level {
		return nil
	}
	return fault.New(fault.Unimplemented,
		"%s requires feature level %d, but this version of Almanac supports only levels up to %d", what, level, Level).
		WithRemedy("run a newer version on this node")
}

// NotEnabled returns the error for a feature whose level the cluster has not reached.
func NotEnabled(level uint32, feature string) *fault.Error {
	format := "not all nodes have reported that they support %s"
	if level > AutomaticLevel {
		format = "the cluster does not support %s until its upgrade is finalized"
	}
	return fault.New(fault.Unimplemented, format, feature).WithRemedy("%s", LevelRemedy(level))
}

// LevelRemedy tells an operator how to raise the cluster to a feature level.
func LevelRemedy(level uint32) string {
	if level > AutomaticLevel {
		return "upgrade all nodes to this version, and then run `almanac cluster finalize`"
	}
	return "upgrade all nodes to this version"
}
