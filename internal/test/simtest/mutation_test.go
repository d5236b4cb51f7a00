package simtest

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/mutation"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var mutationSeeds = flag.Int("mutationseeds", 0,
	"run every mutation with this many seeds, and print how often it is detected")

// Mutation is a bug that the test injects on purpose, with the settings of the runs that must
// detect it.
type Mutation struct {
	name  string
	rule  string
	where string
	// caught is a regular expression for the message of the check that should find the bug.
	caught string
	// bugs are injected into the product. They need a build with the overlay of package mutation.
	bugs []mutation.Bug
	// outside is a bug in the simulated environment of the product. It needs no overlay.
	outside outside
	// focus, if set, limits the other faults of the run to one kind. Otherwise any fault may
	// happen.
	focus *focus
	// script, if set, is the script that the test plays instead of random runs, because random
	// faults hardly ever show the bug.
	script string
	// nodes is the number of nodes in each run. 0 leaves it to the seed.
	nodes int
	// placed says that placement runs, which the bug needs. It moves leaders.
	placed bool
	// grow makes clusters grow, see Config. Placement runs too.
	grow bool
	// limited gives the shared group of a run with jobs its limits.
	limited bool
	// chained puts the keys in chains.
	chained bool
	// lax adds a client whose reads may be old.
	lax bool
	// letters adds a client that cancels events in dead letters.
	letters bool
	// switches has the keys change their protocol all the time.
	switches bool
	// merges has the ranges of keys split and merge all the time.
	merges bool
	// watches adds clients that watch keys.
	watches bool
	// saves adds a client that makes backups, and others whose transactions write several ranges.
	saves bool
	// moves adds clients whose transactions write several ranges, and events with guards.
	moves bool
	// long has the faults last for minutes, without clients of events.
	long bool
	// forgets has clients compact nearly all history.
	forgets bool
	// updates has clients write what rests on earlier reads.
	updates bool
	// jobs has workers run long jobs under these faults.
	jobs jobFaults
	// workflows gives some jobs steps, waits and signals.
	workflows bool
	// anonymous keeps members from identifying themselves, as on a gateway of 0.5.0 that has just
	// started. Only then does a new leader fence deliveries that are still running.
	anonymous bool
}

func (p *Mutation) updating() bool { return p != nil && p.updates }

func (p *Mutation) compacts() bool { return p != nil && p.forgets }

// These are the messages about stale reads, lost writes and wrong backups.
const (
	stale = `invariant (2|11)`
	lost  = `invariant (1|2|5|7|11)`
	saved = `S7|invariant 11|K11` // what a backup has, also as the cluster had it
)

// logEndLost matches the errors of a node that detects the loss of acknowledged log entries.
const logEndLost = `has lost its latest writes|acknowledged entries have been lost`

var mutations = []Mutation{
	{name: "ack before sync", rule: "invariant 1", where: "log's disk",
		caught: `invariant|two orderers|store but missing from the`, outside: ackUnsynced},
	{name: "applied index ahead of its writes", rule: "S1", where: "state's disk", caught: lost + `|did not recover`,
		outside: indexAhead},
	{name: "event fired early", rule: "invariant 3", where: "replica/firing.go", caught: `early`,
		bugs: []mutation.Bug{mutation.FiresEarly}},
	{name: "cursor backwards", rule: "invariant 5", where: "state's disk", caught: `invariant 5`, outside: cursorBack},
	{name: "clocks stand still", rule: "invariant 9", where: "clock", caught: stale, outside: stopsClock,
		focus: partitionsOnly},
	{name: "lease used after a pause of the machine", rule: "invariant 9", where: "store/store.go", caught: stale,
		bugs: []mutation.Bug{mutation.PauseIgnored}, focus: suspensions, nodes: 3},
	{name: "other entry", rule: "invariant 7", where: "replication", caught: `invariant 7`, outside: otherEntry},
	{name: "node that lost its disks starts empty", rule: "invariant 1", where: "node",
		caught: `two orderers|invariant (1|7)|did not recover|` + logEndLost, outside: startsEmpty,
		focus: disksLost, nodes: 3, placed: true},
	{name: "discard without confirmation", rule: "S10", where: "store/damage.go",
		caught: `two orderers|invariant (1|7)|did not recover|` + logEndLost, outside: discardsLog,
		focus: corruptions, nodes: 3, placed: true},
	{name: "order for an old instance obeyed", rule: "R7", where: "store/open.go, allocator/lost.go",
		caught: `two orderers|invariant (1|7)|` + logEndLost,
		bugs:   []mutation.Bug{mutation.InstanceIgnored},
		focus:  disksLost, nodes: 3, placed: true},

	{name: "lease too long", rule: "invariant 9", where: "raft/lease.go", caught: stale,
		bugs: []mutation.Bug{mutation.LeaseTooLong}, focus: isolation, nodes: 3},
	{name: "lease kept after a transfer", rule: "invariant 9", where: "raft/lease.go", caught: stale,
		bugs: []mutation.Bug{mutation.LeaseAfterTransfer}, focus: handOvers, nodes: 3},
	{name: "lease used while expired", rule: "invariant 9", where: "raft/lease.go", caught: stale,
		bugs: []mutation.Bug{mutation.LeaseExpired}, focus: isolation, nodes: 3},
	{name: "promise forgotten at a restart", rule: "invariant 9", where: "raft/machine.go", caught: stale,
		bugs: []mutation.Bug{mutation.RestartIgnoresLease}, script: "restart_amid_lease"},
	{name: "read confirmed by an old round", rule: "K4", where: "raft/lease.go", caught: stale,
		bugs: []mutation.Bug{mutation.OldRound}, focus: isolation, nodes: 3},
	{name: "promised ignored", rule: "K4", where: "replica/writes.go", caught: `invariant 11`,
		bugs: []mutation.Bug{mutation.ReadWatermarkIgnored}, focus: slowStamps, nodes: 3},
	{name: "stamp unchecked by both", rule: "K3", where: "replica/writes.go, command/apply.go", caught: `invariant|K3`,
		bugs: []mutation.Bug{mutation.TimestampUnchecked, mutation.ApplyUnchecked}, focus: slowStamps, nodes: 3},
	{name: "retry applied twice", rule: "K10", where: "mvcc/apply.go", caught: `invariant 2`,
		bugs: []mutation.Bug{mutation.RequestsForgotten}, script: "first_try_overtaken"},
	{name: "update that rests on what has changed", rule: "K11", where: "mvcc/update.go", caught: stale,
		bugs: []mutation.Bug{mutation.ReadsUnchecked}, nodes: 3, updates: true},
	{name: "publish repeated twice", rule: "K10", where: "timeline/dedup_request.go", caught: `is new and was answered`,
		bugs: []mutation.Bug{mutation.PublishesForgotten}},
	{name: "retry leaves no trace", rule: "K10", where: "mvcc/apply.go", caught: `invariant 2`,
		bugs: []mutation.Bug{mutation.RetryMarkerOmitted}, script: "first_try_overtaken"},
	{name: "acks starve publishes", rule: "liveness", where: "replica/timestamps.go", caught: `liveness`,
		bugs: []mutation.Bug{mutation.AcksStarve}, focus: ackStreams},
	{name: "vote before save", rule: "S1", where: "raft/ready.go", caught: `two orderers|invariant 7`,
		bugs: []mutation.Bug{mutation.VoteBeforeSave}, focus: deaths, nodes: 3},
	{name: "commit lost at start", rule: "S4", where: "logstore/recover.go", caught: `saved raft state`,
		bugs: []mutation.Bug{mutation.CommitNotRaised}},
	{name: "snapshot's index first", rule: "S2", where: "statestore/snapshot.go", caught: lost,
		bugs: []mutation.Bug{mutation.SnapshotIndexFirst}, focus: deaths, nodes: 3},
	{name: "log truncated above what is flushed", rule: "S1", where: "replica/truncation.go", caught: `starts at index`,
		bugs: []mutation.Bug{mutation.TruncatedTooFar}},
	{name: "oracle without lease", rule: "T1", where: "replica/oraclerole.go", caught: `invariant 2`,
		bugs: []mutation.Bug{mutation.OracleWithoutLease}, script: "deposed_oracle"},
	{name: "oracle jumps to its bound", rule: "T3", where: "oracle/oracle.go", caught: `early`,
		bugs: []mutation.Bug{mutation.OracleJumps}, focus: transfers, nodes: 3},
	{name: "event lost at a change of leader", rule: "invariant 3", where: "dispatch/partition.go",
		caught: `did not recover.* for group|lost|invariant 6`, bugs: []mutation.Bug{mutation.EventsForgotten}},
	{name: "cancelled event handed out", rule: "invariant 4", where: "dispatch/cancel.go", caught: `invariant 4`,
		bugs: []mutation.Bug{mutation.CancelledEventDelivered}},
	{name: "copies of a cancelled event in dead letters", rule: "invariant 4", where: "timeline/deadletter_index.go",
		caught: `invariant 4`, bugs: []mutation.Bug{mutation.CopiesUncancelled}, letters: true},
	{name: "withdrawn after the hand-out", rule: "invariant 4", where: "replica/cancel.go", caught: `invariant 4`,
		bugs: []mutation.Bug{mutation.WithdrawnBlindly}},
	{name: "move below the clock", rule: "E3", where: "timeline/event_due.go", caught: `did not recover.* for group|lost`,
		bugs: []mutation.Bug{mutation.MovedBelowClock}},
	{name: "next of a key while the earlier is to be tried again", rule: "invariant 6", where: "dispatch/order.go",
		caught: `invariant 6`, bugs: []mutation.Bug{mutation.KeysOvertake}},
	{name: "ack of an earlier generation counts", rule: "invariant 6", where: "timeline/ack.go",
		caught: `invariant 6`, bugs: []mutation.Bug{mutation.GenerationIgnored}, anonymous: true},
	{name: "acks forgotten at a change of leader", rule: "invariant 5", where: "dispatch/partition.go",
		caught: `invariant 5: .*delivered after ack`, bugs: []mutation.Bug{mutation.AcksForgotten}},

	{name: "tombstone collected first", rule: "K8", where: "mvcc/collect.go", caught: lost,
		bugs: []mutation.Bug{mutation.TombstoneFirst}, focus: powerLosses, nodes: 3, forgets: true},
	{name: "trace of a request collected", rule: "K8", where: "command/live.go", caught: lost + `|old bytes`,
		bugs: []mutation.Bug{mutation.RequestRecordCollected}, nodes: 3, forgets: true},
	{name: "collection up to the leader's limit", rule: "K8", where: "store/gc.go", caught: lost + `|old bytes`,
		bugs: []mutation.Bug{mutation.GCUsesLeaderThreshold}, nodes: 3, forgets: true},
	{name: "collection that outlives a snapshot", rule: "K8", where: "replica/gc.go", caught: lost + `|old bytes`,
		bugs: []mutation.Bug{mutation.PassOutlivesSnapshot}, focus: pauses, nodes: 3, forgets: true},

	{name: "vote forgotten by a split", rule: "R2", where: "store/split.go",
		caught: `two orderers|invariant|` + logEndLost,
		bugs:   []mutation.Bug{mutation.SplitForgetsVote},
		focus:  splits, nodes: 3},
	{name: "old span accepted", rule: "R2", where: "command/apply.go", caught: `invariant`,
		bugs: []mutation.Bug{mutation.SpanUnchecked}, focus: splits, nodes: 3},
	{name: "replica id used again", rule: "R4", where: "allocator/spread.go, replica/membership.go",
		caught: `has not left the cluster|lack replicas`, bugs: []mutation.Bug{mutation.ReplicaReused}, grow: true},
	{name: "log of a removed replica says what to delete", rule: "S3", where: "store/remove.go, store/recover.go",
		caught: `invariant|delivered, was answered|did not recover`, bugs: []mutation.Bug{mutation.LogOutlivesState},
		focus: removals, grow: true},
	{name: "removal deletes a neighbour's keys", rule: "R4", where: "store/remove.go",
		caught: `invariant|delivered, was answered`, bugs: []mutation.Bug{mutation.RemovalTooWide}, grow: true},

	{name: "age of a read that nobody checks", rule: "K7", where: "replica/clean.go", caught: `K7`,
		bugs: []mutation.Bug{mutation.AgeUnchecked}, focus: isolation, nodes: 3, lax: true},
	{name: "missing writes that nobody counts", rule: "K7", where: "replica/clean.go", caught: `K7`,
		bugs: []mutation.Bug{mutation.MissingUncounted}, focus: isolation, nodes: 3, lax: true},

	{name: "guard decided twice", rule: "E9", where: "timeline/guard.go", caught: `E9`,
		bugs: []mutation.Bug{mutation.DecidesTwice}, focus: amidDecisions, nodes: 3, moves: true},
	{name: "range saved before it is still", rule: "S7", where: "replica/hold.go", caught: saved,
		bugs: []mutation.Bug{mutation.BackupBeforeApply}, nodes: 3, saves: true},
	{name: "range saved with locks", rule: "S7", where: "replica/hold.go", caught: saved,
		bugs: []mutation.Bug{mutation.LockSaved}, nodes: 3, saves: true},
	{name: "reads of a time that a restored range has missed", rule: "K8", where: "command/gaps.go", caught: `K8`,
		bugs: []mutation.Bug{mutation.GapReadable}, nodes: 3, saves: true},
	{name: "range saved by a replica that was deposed", rule: "S7", where: "replica/hold.go", caught: saved,
		bugs: []mutation.Bug{mutation.HolderUnconfirmed}, script: "backup_asks_a_deposed_leader"},
	{name: "range saved after its hold", rule: "S7", where: "replica/hold.go", caught: saved,
		bugs: []mutation.Bug{mutation.HoldOutlived}, focus: lateSnapshots, nodes: 3, saves: true},
	{name: "acks during a hold", rule: "S7", where: "replica/hold.go", caught: saved,
		bugs: []mutation.Bug{mutation.SettleNotHeld}, focus: lateSnapshots, nodes: 3, saves: true},

	{name: "write that a chain's replica knows of only once it is saved", rule: "invariant 9",
		where: "replica/replica.go", caught: stale, bugs: []mutation.Bug{mutation.SuffixFromSaved}, focus: lateWorkers,
		nodes: 3, placed: true, chained: true},
	{name: "tail that is not asked for keys that are being written", rule: "C2", where: "replica/clean.go",
		caught: stale, bugs: []mutation.Bug{mutation.DirtyReadSkipsTail}, nodes: 3, placed: true, chained: true},
	{name: "reads up to what the head knows to be committed", rule: "K4", where: "replica/reads.go", caught: stale,
		bugs: []mutation.Bug{mutation.ReadsAtCommit}, nodes: 3, placed: true, chained: true},
	{name: "replica that leaves a chain while it may serve reads", rule: "C3", where: "allocator/chainrules.go",
		caught: stale, bugs: []mutation.Bug{mutation.LeaseNotWaited}, focus: deafness, nodes: 5, placed: true,
		chained: true},
	{name: "lease for a replica that its chain has left behind", rule: "C4", where: "allocator/reconcile_replicas.go",
		caught: stale + `|did not recover`, bugs: []mutation.Bug{mutation.GrantToStale}, focus: leasesEnd, nodes: 5,
		placed: true, chained: true},
	{name: "lease for a replica that its range has left behind, and that is told nothing", rule: "C4",
		where: "allocator/reconcile_replicas.go", caught: stale, bugs: []mutation.Bug{mutation.GrantToFormer},
		focus: leftBehind, nodes: 5,
		placed: true, chained: true, switches: true},
	{name: "second copy that rests", rule: "C6", where: "allocator/chain.go", caught: `one copy`,
		bugs: []mutation.Bug{mutation.RejoinDelayedWithOneCopy}, focus: freezes, nodes: 5, placed: true, chained: true,
		long: true},
	{name: "hung disk that nobody names", rule: "liveness", where: "chain/commit.go", caught: `no write is done`,
		bugs: []mutation.Bug{mutation.DiskStallUnreported}, focus: hungDisks, nodes: 5, placed: true, chained: true,
		long: true},
	{name: "lease beside a removal", rule: "C4", where: "allocator/leases.go", caught: stale,
		bugs: []mutation.Bug{mutation.GrantWhileRemoving}, script: "chain_lease_beside_a_removal"},
	{name: "replica put out of a chain at once", rule: "C3", where: "allocator/chainrules.go", caught: stale,
		bugs: []mutation.Bug{mutation.LeaseNotWaited}, script: "chain_told_late_of_a_removal"},
	{name: "tail answers without a lease", rule: "invariant 9", where: "chain/rounds.go", caught: stale,
		bugs: []mutation.Bug{mutation.ChainTailWithoutLease}, script: "chain_tail_asked_after_its_removal"},
	{name: "head allows reads without a lease", rule: "K4", where: "chain/rounds.go", caught: stale,
		bugs: []mutation.Bug{mutation.ChainHeadWithoutLease}, script: "chain_stale_head_promises"},
	{name: "entries kept that contradict the head's", rule: "C5", where: "chain/step.go",
		caught: `invariant|did not recover`, bugs: []mutation.Bug{mutation.ChainNotTruncated},
		script: "chain_joins_with_an_old_suffix"},
	mergeBug("waits for one node only", `did not recover|broken|invariant|lag behind|belong nowhere`,
		mutation.MergeWithoutAllNodes),
	mergeBug("thaws without an abort in the left range", `invariant|R1|did not recover`, mutation.ThawWithoutAbort).
		with(func(p *Mutation) { p.focus = lateMerges }),
	mergeBug("accepts a late freeze", `did not recover`, mutation.LateFreezeAccepted).
		with(func(p *Mutation) { p.focus = lateMerges }),
	mergeBug("claims to know the requests of the right range", `invariant`, mutation.MergeKeepsRequestLog).
		with(func(p *Mutation) { p.focus = badLinks }),
	mergeBug("loses a frozen replica that its neighbour needs", `did not recover|lag behind|belong nowhere`,
		mutation.FrozenReplicaRemoved).with(func(p *Mutation) { p.focus = missedMerges }),
	mergeBug("by snapshot keeps the right replica's state", `invariant|broken|overlap`, mutation.SnapshotKeepsNeighbour).
		with(func(p *Mutation) { p.focus = missedMerges }),
	mergeBug("deletes the right log before a flush", `did not recover|broken|invariant|lag behind`,
		mutation.MergeNotFlushed),
	mergeBug("does not flush the freeze", `did not recover|lag behind|belong nowhere`, mutation.FreezeNotFlushed),
	mergeBug("forgets the locks of the right range", `lock|did not recover|watch`, mutation.MergeForgetsLocks).
		with(func(p *Mutation) { p.moves, p.watches = true, true }),
	mergeBug("keeps the buffer of recent changes", `watch`, mutation.BufferSurvivesMerge).
		with(func(p *Mutation) { p.watches = true }),

	jobBug("assignments ignored", "dispatch/claim.go", plannedChanges, mutation.AssignmentsIgnored),
	jobBug("holder fenced", "dispatch/claim.go", plannedChanges, mutation.HolderFenced),
	jobBug("cancel frees key", "dispatch/order.go", plannedChanges, mutation.CancelFreesKey),
	jobBug("cancelled holder forgotten", "dispatch/claim.go", plannedChanges, mutation.CancelledHolderForgotten),
	jobBug("claims not adopted", "dispatch/claim.go", plannedChanges, mutation.ClaimsNotAdopted),
	jobBug("detached session closed", "dispatch/absence.go", plannedChanges, mutation.DetachedSessionClosed),
	jobBug("dead stream keeps events", "dispatch/absence.go", plannedChanges, mutation.DeadStreamKeepsEvents).
		with(func(p *Mutation) { p.caught = `has not come back` }),
	jobBug("absent poller loses events", "dispatch/absence.go", plannedChanges, mutation.AbsentPollerLosesEvents),
	jobBug("extension unrecorded", "dispatch/record.go", plannedChanges, mutation.ExtensionUnrecorded),
	jobBug("long delivery unrecorded", "dispatch/record.go", changesAndCrashes, mutation.LongDeliveryUnrecorded).
		with(func(p *Mutation) { p.focus = leaderCrashes }), // Planned changes record all deliveries.
	jobBug("ordered delivery unrecorded", "dispatch/record.go", changesAndCrashes, mutation.OrderedDeliveryUnrecorded),
	jobBug("delivery after yield unrecorded", "dispatch/record.go", plannedChanges,
		mutation.DeliveryAfterYieldUnrecorded),
	jobBug("yield request ignored", "replica/assignments.go", plannedChanges, mutation.YieldRequestIgnored),
	jobBug("transfer without yield", "replica/handover.go", plannedChanges, mutation.TransferWithoutYield),
	jobBug("seal without yield", "replica/protocol_switch.go", plannedChanges, mutation.SealWithoutYield),
	jobBug("split without yield", "replica/writes.go", plannedChanges, mutation.SplitWithoutYield),
	jobBug("fence without yield", "allocator/chains.go", plannedChanges, mutation.FenceWithoutYield).
		with(func(p *Mutation) { p.chained, p.nodes, p.focus = true, 5, leaderMoves }),
	jobBug("new head without yield", "allocator/chains.go", plannedChanges, mutation.NewHeadWithoutYield),
	jobBug("limited delivery unrecorded", "dispatch/deliver.go", changesAndCrashes, mutation.LimitedDeliveryUnrecorded).
		with(func(p *Mutation) { p.limited, p.caught = true, `too many events in flight` }),
	jobBug("session claims nothing", "session/claims.go", plannedChanges, mutation.GatewayClaimsNothing),
	jobBug("session drops claims early", "session/claims.go", changesAndCrashes, mutation.ClaimDroppedBeforeRecord),
	jobBug("session drops claims at a split", "session/machine.go", plannedChanges, mutation.SplitDropsClaims),
	jobBug("session releases at its close", "session/machine.go", plannedChanges, mutation.ClosedSessionReleasesEvents),
	jobBug("session returns a passed delivery", "session/deliveries.go", plannedChanges,
		mutation.PassedDeliveryReturned),
	jobBug("session confirms at its close", "session/claims.go", plannedChanges, mutation.ReceiptOfClosedSession),
	jobBug("session takes prefetched events", "session/claims.go", plannedChanges, mutation.PrefetchedReportedAsTaken),
	jobBug("session sends no credits", "session/credits.go", plannedChanges, mutation.CreditsNeverSent).
		with(func(p *Mutation) { p.rule, p.caught = "E7", `did not recover: e\d+` }),
	{name: "step overwritten", rule: "E14", where: "timeline/jobrecord_write.go", caught: `has changed from`,
		workflows: true, bugs: []mutation.Bug{mutation.StepOverwritten}},
	{name: "wake-up lost", rule: "E14", where: "timeline/jobrecord_wait.go", caught: `did not recover: e\d+`,
		workflows: true, bugs: []mutation.Bug{mutation.SuspensionMissesSignal}},
	{name: "step committed twice", rule: "E14", where: "timeline/jobrecord_txn.go", caught: `has committed \d+ times`,
		workflows: true, bugs: []mutation.Bug{mutation.TransactionRepeatsStep}},
	{name: "cancel overlooked", rule: "E15", where: "timeline/workflow.go", caught: `did not recover: e\d+`,
		workflows: true, bugs: []mutation.Bug{mutation.SuspensionMissesCancel}},
	{name: "signal stored twice", rule: "E15", where: "timeline/workflow.go", caught: `has the indexes`,
		workflows: true, bugs: []mutation.Bug{mutation.ResentSignalRepeats}},
	{name: "restart without a fence", rule: "E15", where: "timeline/workflow_rewrite.go",
		caught: `from a delivery before`, workflows: true, bugs: []mutation.Bug{mutation.RestartKeepsRound}},
	{name: "rewind applied twice", rule: "E15", where: "timeline/workflow_rewrite.go",
		caught: `E15: the loop`, workflows: true, bugs: []mutation.Bug{mutation.ResentRewindRepeats}},
}

// jobBug returns a mutation that takes an event from a live member.
func jobBug(name, where string, faults jobFaults, bug mutation.Bug) Mutation {
	return Mutation{
		name: "jobs: " + name, rule: "E13", where: where, caught: `E13: (two members|the extension|the answer)`,
		bugs: []mutation.Bug{bug}, placed: true, jobs: faults,
	}
}

// mergeBug returns a mutation of the merge protocol.
func mergeBug(name, caught string, bug mutation.Bug) Mutation {
	return Mutation{
		name: "merge " + name, rule: "R3", where: "merges", caught: caught, bugs: []mutation.Bug{bug}, nodes: 3,
		placed: true, merges: true,
	}
}

func (p Mutation) with(change func(*Mutation)) Mutation {
	change(&p)
	return p
}

// focus is one kind of fault, about one each second, for bugs that only this kind shows.
type focus struct {
	name   string
	faults func(*nemesis) []func(*node)
}

var (
	partitionsOnly = &focus{"partitions", func(m *nemesis) []func(*node) {
		return []func(*node){func(*node) { m.partition() }}
	}}
	powerLosses = &focus{"power losses", func(m *nemesis) []func(*node) { return []func(*node){m.powerLoss} }}
	pauses      = &focus{"pauses", func(m *nemesis) []func(*node) {
		return []func(*node){func(n *node) { n.pause(m.w.between(time.Second, 3*time.Second)) }}
	}}
	disksLost = &focus{"disks lost", func(m *nemesis) []func(*node) {
		return []func(*node){m.loseDisks, func(*node) { m.partition() }}
	}}
	corruptions = &focus{"corruptions", func(m *nemesis) []func(*node) {
		return []func(*node){m.damage, func(*node) { m.partition() }}
	}}
	handOvers = &focus{"hand-overs unheard", func(m *nemesis) []func(*node) {
		return []func(*node){m.handOverUnheard}
	}}
	transfers = &focus{"hand-overs", func(m *nemesis) []func(*node) {
		return []func(*node){func(*node) { m.transfer() }}
	}}
	isolation = &focus{"orderers cut off", func(m *nemesis) []func(*node) {
		return []func(*node){m.cutFromVoters, m.handOverUnheard}
	}}
	suspensions = &focus{"machines paused by hypervisors", func(m *nemesis) []func(*node) {
		return []func(*node){m.suspendOrderer}
	}}
	slowStamps = &focus{"timestamps slow", func(m *nemesis) []func(*node) { return []func(*node){m.slowStamps} }}
	ackStreams = &focus{"streams of acks", func(m *nemesis) []func(*node) { return []func(*node){m.ackStream} }}
	splits     = &focus{"splits, deaths and cuts", func(m *nemesis) []func(*node) {
		return []func(*node){func(*node) { m.split() }, m.powerLoss, m.powerLoss, func(*node) { m.partition() }}
	}}
	removals  = &focus{"deaths at removals", func(m *nemesis) []func(*node) { return []func(*node){m.dieAtRemoval} }}
	leasesEnd = &focus{"nodes cut off from placement, or paused", func(m *nemesis) []func(*node) {
		return []func(*node){m.cutFromPlacement, m.cutFromPlacement, func(n *node) {
			n.pause(m.w.between(2*time.Second, 8*time.Second))
		}}
	}}
	amidDecisions = &focus{"faults between a guard and its decision", func(m *nemesis) []func(*node) {
		return []func(*node){m.amidDecision}
	}}
	deafness    = &focus{"nodes that only send", func(m *nemesis) []func(*node) { return []func(*node){m.deafen} }}
	lateWorkers = &focus{"late workers and deaths", func(m *nemesis) []func(*node) {
		return []func(*node){m.lateTurns, m.lateTurns, m.lateTurns, m.powerLoss}
	}}
	lateSnapshots = &focus{"late snapshots for backups", func(m *nemesis) []func(*node) {
		return []func(*node){m.lateSnapshot}
	}}
	lateMerges = &focus{"late commands of merges", func(m *nemesis) []func(*node) {
		return []func(*node){m.delayMergeCommand}
	}}
	badLinks     = &focus{"bad links", func(m *nemesis) []func(*node) { return []func(*node){func(*node) { m.badLinks() }} }}
	missedMerges = &focus{"nodes that miss a merge", func(m *nemesis) []func(*node) {
		return []func(*node){m.missMerge}
	}}
	deaths = &focus{"deaths at votes and snapshots", func(m *nemesis) []func(*node) {
		return []func(*node){m.dieAtVote, m.dieAtSnapshot}
	}}
	leaderCrashes = &focus{"crashes of the events' leaders", func(m *nemesis) []func(*node) {
		return []func(*node){m.crashEventLeader}
	}}
	leaderMoves = &focus{"moves of the leader's replica", func(m *nemesis) []func(*node) {
		return []func(*node){m.moveEvents}
	}}
)

// on enables the bug in the product and returns a function that disables it.
func (p *Mutation) on() func() {
	if p == nil {
		return func() {}
	}
	mutation.Set(p.bugs...)
	return func() { mutation.Set() }
}

// missing says whether this build cannot have the bug.
func (p *Mutation) missing() bool { return len(p.bugs) > 0 && !mutation.Built }

// hunt runs the seeds from first to last and stops at the first violation.
func (p *Mutation) hunt(t *testing.T, first, last uint64) (found *Result, seed uint64, virtual, wall time.Duration) {
	for seed = first; seed <= last; seed++ {
		start := time.Now()
		var res Result
		if p.script != "" {
			res = p.play(t, seed)
		} else {
			cfg := Config{
				Seed: seed, Faults: *simtime, Nodes: p.nodes, Mutation: p, Grow: p.grow, Switch: p.switches,
				Backups: p.saves, Transfers: p.saves || p.moves, Dir: t.TempDir(),
				Merges: p.merges, Watches: p.watches, Jobs: p.jobs, Limited: p.limited, Workflows: p.workflows,
			}
			if p.long {
				cfg.Faults, cfg.KeysOnly = cmp.Or(*simtime, 2*time.Minute), true
			}
			if p.chained {
				cfg.Protocol = base.ProtocolChain
			}
			res = simulate(t, cfg)
		}
		virtual += res.Virtual
		wall += time.Since(start)
		if len(res.Violations) > 0 {
			return &res, seed, virtual, wall
		}
	}
	return nil, last, virtual, wall
}

// play plays the bug's script with another seed and ignores its expected output.
func (p *Mutation) play(t *testing.T, shift uint64) (res Result) {
	defer p.on()()
	t.Run(fmt.Sprintf("shift=%d", shift), func(t *testing.T) {
		text, err := os.ReadFile("testdata/" + p.script + ".txt")
		if err != nil {
			t.Fatal(err)
		}
		s := newScript(shift)
		s.dir = t.TempDir()
		answer := false
		for line := range strings.Lines(string(text)) {
			words := strings.Fields(line)
			switch {
			case len(words) == 0:
				answer = false
			case words[0] == "----":
				answer = true
			case !answer && words[0] != "#":
				if _, err := s.do(t, words); err != nil {
					t.Logf("%s: %v", strings.TrimSpace(line), err)
					return
				}
			}
			if s.w != nil && len(s.w.broken) > 0 {
				break
			}
		}
		res = Result{Violations: s.w.broken, Tail: s.w.trace.tail(), Virtual: time.Duration(s.w.mono()) - time.Second}
	})
	return res
}

// The check that is responsible detects every injected bug within a few seeds, and finds nothing
// in the same seeds without the bug.
func TestMutationsAreDetected(t *testing.T) {
	tier.Long(t)
	if *mutationSeeds > 0 {
		printDetectionTable(t, uint64(*mutationSeeds))
		return
	}
	for i := range mutations {
		p := &mutations[i]
		if p.missing() {
			continue
		}
		if !t.Run(p.name, func(t *testing.T) { p.clean(t, p.demand(t)) }) {
			t.Logf("replay: go run ./internal/test/mutation/gotest ./internal/test/simtest -run %q", t.Name()+"/"+p.name)
		}
	}
}

// mostSeeds is how many seeds a bug may need.
const mostSeeds = 100

// demand fails the test if the bug is not found. It returns the last seed that it ran.
func (p *Mutation) demand(t *testing.T) (last uint64) {
	caught := regexp.MustCompile(p.caught)
	for seed := uint64(1); seed <= mostSeeds; seed++ {
		res, at, virtual, wall := p.hunt(t, seed, mostSeeds)
		if res == nil {
			break
		}
		seed = at
		t.Logf("seed %d, after %v, in %v: %s", seed, virtual, wall, firstLine(res))
		if caught.MatchString(res.Violations[0]) {
			return seed
		}
	}
	t.Errorf("not found as %q in %d seeds", p.caught, mostSeeds)
	return mostSeeds
}

var cleanRuns = make(map[string]bool)

// clean runs the seeds up to last with the same faults but without the bug. Many bugs share such
// runs.
func (p *Mutation) clean(t *testing.T, last uint64) {
	sound := *p
	sound.name, sound.rule, sound.where, sound.caught, sound.bugs, sound.outside = "none", "", "", "", nil, 0
	for seed := uint64(1); seed <= last; seed++ {
		k := fmt.Sprintf("%d %+v", seed, sound)
		if cleanRuns[k] {
			continue
		}
		cleanRuns[k] = true
		if res, _, _, _ := sound.hunt(t, seed, seed); res != nil {
			t.Errorf("without the bug, seed %d: %s\n%s", seed, res.Violations[0], strings.Join(res.Tail, "\n"))
		}
	}
}

func firstLine(res *Result) string { return strings.SplitN(res.Violations[0], "\n", 2)[0] }

// printDetectionTable prints in how many seeds each bug is found and how long that takes. It logs
// violations that other checks report.
func printDetectionTable(t *testing.T, n uint64) {
	fmt.Println("| bug | rule | injected in | faults | found | virtual time | real time |")
	fmt.Println("|---|---|---|---|---|---|---|")
	for i := range mutations {
		p := &mutations[i]
		if p.missing() {
			continue
		}
		t.Run(p.name, func(t *testing.T) {
			var virtual, wall []time.Duration
			for seed := uint64(1); seed <= n; seed++ {
				res, at, v, r := p.hunt(t, seed, n)
				if seed = at; res == nil {
					break
				}
				virtual, wall = append(virtual, v), append(wall, r)
				if !regexp.MustCompile(p.caught).MatchString(res.Violations[0]) {
					t.Logf("seed %d: %s", seed, firstLine(res))
				}
			}
			faults := "any"
			switch {
			case p.focus != nil:
				faults = p.focus.name
			case p.script != "":
				faults = "script " + p.script
			}
			fmt.Printf("| %s | %s | %s | %s | %d of %d | %v | %v |\n", p.name, p.rule, p.where, faults, len(virtual), n,
				median(virtual).Round(time.Second), median(wall).Round(100*time.Millisecond))
		})
	}
}

func median(d []time.Duration) time.Duration {
	if len(d) == 0 {
		return 0
	}
	slices.Sort(d)
	return d[len(d)/2]
}
