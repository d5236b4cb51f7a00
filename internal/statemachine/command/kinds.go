package command

import (
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Kind is the kind of a command. The values are stored on disk and must never be renumbered.
type Kind uint8

// Command kinds. To add one, give it a number here, add a row to the kinds table, and write its
// encode, decode and apply functions.
const (
	KindNoop           Kind = 1
	KindTxn            Kind = 2
	KindPublish        Kind = 3
	KindAdvance        Kind = 4 // only advances the range's replicated time (E2)
	KindSettle         Kind = 5
	KindCreateGroup    Kind = 6
	KindSetGCThreshold Kind = 7
	KindSetBound       Kind = 8
	KindRaiseFeature   Kind = 9
	KindSplit          Kind = 10
	KindDeadLetters    Kind = 11
	KindSetPolicy      Kind = 12
	KindCancel         Kind = 13
	KindMove           Kind = 14
	KindChangeGroup    Kind = 15
	KindCountLive      Kind = 16
	KindOpenGroup      Kind = 17
	KindSweep          Kind = 18
	// like KindSettle, but includes a delivery that never reached the application (FailureUntaken)
	KindSettleSparing  Kind = 19
	KindUpdate         Kind = 20
	KindPrewrite       Kind = 21
	KindResolve        Kind = 22
	KindProbe          Kind = 23
	KindSweepAttempts  Kind = 24
	KindClose          Kind = 25
	KindLoad           Kind = 35
	KindChangeSchedule Kind = 36
	KindPlan           Kind = 37
	KindLeases         Kind = 38
	KindEndLeases      Kind = 39 // like KindLeases, but may delete any key of the range
	KindMarkLoss       Kind = 40 // records that a forced recovery may have lost writes
	KindFreeze         Kind = 41
	KindMerge          Kind = 42
	KindAbortMerge     Kind = 43
	KindSnooze         Kind = 44 // like KindSettle, but includes a FailureSnooze or a Failure.Member
	KindAssign         Kind = 45
	KindTombstones     Kind = 46
	KindRecords        Kind = 47
	KindSetLead        Kind = 48
)

// kind holds the properties and handlers of one command type. The table `kinds` has one such entry
// for each type.
type kind struct {
	name           string
	needsTimestamp bool   // the leader assigns the command a commit timestamp (K3)
	raisesClock    bool   // the times in the command's header advance the range's replicated clock (E2)
	gated          bool   // the command is a client write, subject to admission control
	unlocks        bool   // the command finishes transactions; allowed even while a backup has paused the range
	loads          bool   // the command is allowed while the range is being restored from a backup
	internal       bool   // the range's own leader can propose the command with SpanEpoch left at 0
	level          uint32 // the minimum feature level at which a range accepts the command
	changedAt      levels // the feature levels at which the command's semantics changed

	// grows reports whether a command with this body stores new data, and so needs free disk space.
	// grows is nil for kinds that never store new data.
	grows func(body any) bool

	// These functions encode, decode and apply the command's body. The body is passed as a pointer,
	// or as nil if this kind of command has no body.
	encode func(body any) (p parts, ok bool) // ok is false if body has the wrong type
	decode func(bodyDecoder) (any, error)
	apply  func(application, any) (Result, error)
}

type levels []uint32

// kinds describes each kind of command, and is indexed by Kind. Unused kind numbers have an entry
// without a name.
var kinds = [...]kind{
	KindNoop:    withoutBody(kind{name: "no-op"}),
	KindAdvance: withoutBody(kind{name: "advance", raisesClock: true, internal: true}),
	KindTxn: withBody(kind{name: "transaction", needsTimestamp: true, raisesClock: true, gated: true, grows: puts},
		encodeTxn, decodeTxn, applyTxn),
	KindUpdate: withBody(kind{
		name: "update", needsTimestamp: true, raisesClock: true, gated: true, grows: updatePuts,
		level: UpdateLevel, changedAt: levels{TraceLevel},
	}, encodeUpdate, decodeUpdate, applyUpdate),
	KindPublish: withBody(kind{
		name: "publish", needsTimestamp: true, raisesClock: true, gated: true, grows: always,
		changedAt: levels{
			timeline.Level, timeline.WaitingLevel, timeline.WorkflowLevel, timeline.KeyedIDLevel, timeline.ReplaceLevel,
		},
	},
		encodePublish, decodePublish, applyPublish),
	KindSettle: withBody(kind{
		name: "ack or nack", raisesClock: true, internal: true,
		changedAt: levels{JobsLevel, timeline.WaitingLevel, timeline.BlockedKeysLevel, timeline.AttemptsLevel},
	}, encodeSettle, decodeSettle, applySettle),
	KindSettleSparing: withBody(kind{
		name: "return of untaken deliveries", level: TakenLevel, raisesClock: true, internal: true,
		changedAt: levels{timeline.BlockedKeysLevel, timeline.AttemptsLevel},
	},
		encodeSettle, decodeSettle, applySettle),
	KindSnooze: withBody(kind{
		name: "snooze", level: SnoozeLevel, raisesClock: true, internal: true,
		changedAt: levels{timeline.WaitingLevel, timeline.BlockedKeysLevel, timeline.AttemptsLevel},
	}, encodeSettle, decodeSettle, applySettle),
	// Like acks, the steps of running jobs bypass admission control.
	KindRecords: withBody(kind{
		name: "records of jobs", level: timeline.RecordsLevel, raisesClock: true, grows: recordsGrow,
		changedAt: levels{
			timeline.WorkflowLevel, timeline.RewriteLevel, timeline.FailedCleanupLevel, timeline.KeptEventLevel,
			timeline.KeyedIDLevel, timeline.UnreadSignalsLevel, timeline.DeadWorkflowLevel, timeline.AttemptsLevel,
			timeline.WakeLevel,
		},
	}, encodeWriteRecords, decodeWriteRecords, applyWriteRecords),
	KindAssign: withBody(kind{
		name: "assignment of events", level: AssignLevel, internal: true, changedAt: levels{timeline.ReplaceLevel},
	}, encodeAssign, decodeAssign, applyAssign),
	KindDeadLetters: withBody(kind{name: "dead-letter operation", changedAt: levels{JobsLevel, timeline.WaitingLevel}},
		encodeDeadLetterOp, decodeDeadLetterOp, applyDeadLetterOp),
	KindCreateGroup: withBody(kind{
		name: "group creation", needsTimestamp: true, raisesClock: true, changedAt: levels{timeline.Level},
	},
		encodeCreateGroup, decodeCreateGroup, applyCreateGroup),
	KindChangeGroup: withBody(kind{
		name: "group change", raisesClock: true, changedAt: levels{timeline.Level, timeline.WaitingLevel},
	}, encodeChangeGroup, decodeChangeGroup, applyChangeGroup),
	KindOpenGroup: withBody(kind{name: "opening of groups", internal: true},
		encodeOpenGroup, decodeOpenGroup, applyOpenGroup),
	KindSetGCThreshold: withBody(kind{name: "GC threshold", raisesClock: true},
		encodeSetGCThreshold, decodeSetGCThreshold, applySetGCThreshold),
	// The header of a SetBound command carries neither a commit timestamp nor the current time
	// (T3).
	KindSetBound: withBody(kind{name: "oracle bound", internal: true},
		encodeSetBound, decodeSetBound, applySetBound),
	KindRaiseFeature: withBody(kind{name: "feature level", raisesClock: true, internal: true, loads: true},
		encodeRaiseFeature, decodeRaiseFeature, applyRaiseFeature),
	KindSplit: withBody(kind{name: "split", level: 1}, encodeSplit, decodeSplit, applySplit),
	KindCountLive: withBody(kind{name: "count of live bytes", level: 1}, encodeCountLive, decodeCountLive,
		applyCountLive),
	KindSetPolicy: withBody(kind{name: "topic policy", loads: true}, encodeSetPolicy, decodeSetPolicy, applySetPolicy),
	KindSetLead: withBody(kind{name: "lead of the clock", internal: true, loads: true, level: LeadLevel},
		encodeSetLead, decodeSetLead, applySetLead),
	KindSweep: withBody(kind{
		name: "sweep", raisesClock: true, internal: true,
	}, encodeSweep, decodeSweep, applySweep),
	KindCancel: withBody(kind{
		name: "cancel", gated: true,
		changedAt: levels{
			timeline.Level, timeline.WaitingLevel, timeline.WorkflowLevel, timeline.FailedCleanupLevel,
			timeline.KeyedIDLevel, timeline.DeadWorkflowLevel,
		},
	}, encodeCancel, decodeCancel, applyCancel),
	KindMove: withBody(kind{
		name: "move", needsTimestamp: true, raisesClock: true, gated: true, grows: always,
		changedAt: levels{timeline.GrowthLevel, timeline.KeyedIDLevel},
	}, encodeMove, decodeMove, applyMove),
	// A prewrite bypasses admission control, because it must not be delayed while its transaction
	// holds locks in other ranges. Instead, the coordinator goes through admission control once for
	// the whole transaction.
	KindPrewrite: withBody(kind{
		name: "prewrite", needsTimestamp: true, raisesClock: true, grows: prewriteGrows,
		level: TwophaseLevel, changedAt: levels{
			CancelIfPendingLevel, timeline.GrowthLevel, timeline.WorkflowLevel, timeline.FailedCleanupLevel,
			timeline.KeyedIDLevel, timeline.UnreadSignalsLevel, timeline.ReplaceLevel, timeline.DeadWorkflowLevel,
		},
	}, encodePrewrite, decodePrewrite, applyPrewrite),
	KindResolve: withBody(kind{name: "transaction resolution", unlocks: true, level: TwophaseLevel}, encodeResolve,
		decodeResolve, applyResolve),
	KindProbe: withBody(kind{name: "transaction status query", unlocks: true, level: TwophaseLevel}, encodeProbe,
		decodeProbe, applyProbe),
	KindTombstones: withBody(kind{
		name: "tombstones of a large delete", unlocks: true, internal: true, level: SpanLockLevel,
	}, encodeTombstones, decodeTombstones, applyTombstones),
	KindSweepAttempts: withBody(kind{
		name: "transaction record cleanup", raisesClock: true, internal: true, level: TwophaseLevel,
	},
		encodeNothing[twophase.Sweep], decodeNothing[twophase.Sweep], applySweepAttempts),
	KindLoad: withBody(kind{
		name: "restored records", raisesClock: true, loads: true, level: LoadLevel, grows: loadGrows,
		changedAt: levels{10}, // The records may follow the rules of that level.
	},
		encodeLoad, decodeLoad, applyLoad),
	KindClose: withBody(kind{name: "closing", loads: true, level: TwophaseLevel}, encodeNothing[twophase.Close],
		decodeNothing[twophase.Close], applyClose),
	KindChangeSchedule: withBody(kind{
		name: "schedule change", needsTimestamp: true, raisesClock: true, gated: true, grows: putsSchedule,
		level: ScheduleLevel, changedAt: levels{timeline.ForgetMovesLevel, timeline.GrowthLevel},
	}, encodeChangeSchedule, decodeChangeSchedule, applyChangeSchedule),
	KindPlan: withBody(kind{
		name: "runs of schedules", needsTimestamp: true, raisesClock: true, internal: true, level: ScheduleLevel,
		changedAt: levels{timeline.WorkflowLevel, timeline.KeyedIDLevel},
	}, encodePlan, decodePlan, applyPlan),
	// Commands on key leases bypass admission control, so that an overload cannot make leases
	// expire.
	KindLeases: withBody(kind{
		name: "key leases", needsTimestamp: true, raisesClock: true, grows: leasesGrow, level: KeyLeaseLevel,
	}, encodeLeases, decodeLeases(false), applyLeases),
	KindEndLeases: withBody(kind{
		name: "end of key leases", needsTimestamp: true, raisesClock: true, level: KeyLeaseLevel,
	}, encodeLeases, decodeLeases(true), applyLeases),
	KindMarkLoss: withBody(kind{
		name: "mark of lost writes", needsTimestamp: true, raisesClock: true, level: WatchLevel,
	}, encodeNothing[MarkLoss], decodeNothing[MarkLoss], applyMarkLoss),
	KindFreeze: withBody(kind{name: "freeze", level: MergeLevel}, encodeFreeze, decodeFreeze, applyFreeze),
	KindMerge: withBody(kind{name: "merge", needsTimestamp: true, raisesClock: true, level: MergeLevel},
		encodeMerge, decodeMerge, applyMerge),
	KindAbortMerge: withBody(kind{name: "abort of a merge", internal: true, loads: true, level: MergeLevel},
		encodeAbortMerge, decodeAbortMerge, applyAbortMerge),
}

// withBody completes k with the functions that encode, decode and apply a command body of type *T.
func withBody[T any](
	k kind, encode func(*T) parts, decode func(bodyDecoder) (*T, error), apply func(application, *T) (Result, error),
) kind {
	k.encode = func(body any) (parts, bool) {
		b, ok := body.(*T)
		if !ok || b == nil {
			return parts{}, false
		}
		return encode(b), true
	}
	k.decode = func(d bodyDecoder) (any, error) { return decode(d) }
	k.apply = func(a application, body any) (Result, error) { return apply(a, body.(*T)) }
	return k
}

// withoutBody is like withBody, for a kind of command that has no body. The only effect that such a
// command can have is to advance the range's replicated clock.
func withoutBody(k kind) kind {
	k.encode = func(body any) (parts, bool) { return parts{}, body == nil }
	k.decode = func(d bodyDecoder) (any, error) { return nil, d.finish() }
	k.apply = func(application, any) (Result, error) { return Result{}, nil }
	return k
}

// row returns the entry for k in the kinds table, or an empty entry if k is unknown.
func (k Kind) row() *kind {
	if int(k) >= len(kinds) {
		k = 0
	}
	return &kinds[k]
}

func (k Kind) known() bool { return k.row().name != "" }

// String returns a human-readable name of the kind.
func (k Kind) String() string {
	if !k.known() {
		return "unknown command"
	}
	return k.row().name
}

// NeedsTimestamp reports whether commands of this kind carry a commit timestamp (K3).
func (k Kind) NeedsTimestamp() bool { return k.row().needsTimestamp }

// Gated reports whether commands of this kind are client writes, which are subject to the range's
// admission control.
func (k Kind) Gated() bool { return k.row().gated }

// Unlocks reports whether commands of this kind help to finish a two-phase commit and release its
// locks.
func (k Kind) Unlocks() bool { return k.row().unlocks }

// Loads reports whether a range accepts commands of this kind while it is being restored from a
// backup.
func (k Kind) Loads() bool { return k.row().loads }

// Grows reports whether an encoded command stores new data, and so needs free disk space.
func Grows(env []byte) bool {
	h, err := DecodeHeader(env)
	if err != nil || h.Kind.row().grows == nil {
		return false
	}
	c, err := Decode(env)
	return err == nil && h.Kind.row().grows(c.Body)
}

func always(any) bool { return true }

func puts(body any) bool {
	return body.(*mvcc.Txn).Any(func(op *mvcc.Op) bool { return op.Kind == mvcc.OpPut })
}
