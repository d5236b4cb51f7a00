// Package wire defines the messages that nodes exchange, and their encoding. Package transport
// sends them.
package wire

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Message is one message between nodes. It has one of the first three fields.
type Message struct {
	Replication *replication.Message
	Call        *Call
	Reply       *Reply
	// Envelope may accompany any of the above. Probes and their echoes have no other field.
	Envelope *Envelope
}

// Call is an RPC request to another node, or a one-way notification if its method has no reply.
type Call struct {
	ID     uint64 // chosen by the caller; the reply and later session messages carry the same ID
	Method Method
	Range  base.RangeID // 0 if the method is not about one range
	Body   []byte       // an encoded Body or Control, whose type depends on Method
	// TimeoutMS is how long the caller will keep waiting, counted from the receipt of the call. 0
	// means no limit.
	TimeoutMS uint32
	// Trace is set if the call belongs to a sampled trace.
	Trace *Trace
}

// Trace identifies the span that is the parent of a call, as in W3C Trace Context.
type Trace struct {
	TraceID [16]byte
	SpanID  [8]byte
}

// Reply is the response to a Call, or one part of a long response.
type Reply struct {
	ID    uint64
	Fault *fault.Error // nil on success; its Cause is not transmitted
	Body  []byte       // an encoded Body or Control, whose type depends on the call's Method
	// Offset and Total are set if the response is sent in parts. Body is then the part that starts
	// at Offset, Total is the length of the whole body, and Fault is nil. Total is 0 if the
	// response is complete in this Reply.
	Offset, Total uint64
}

// Method is the kind of a Call. The values are sent on the wire; never renumber them.
type Method uint8

// These are the methods, each with the types of its request body and its reply.
const (
	MethodPropose     Method = 1 // body: command envelope; reply: command result
	MethodReadIndex   Method = 2 // body: ReadIndex; reply: ReadIndexReply
	MethodTimestamps  Method = 3 // body: Timestamps, sent to the oracle; reply: TimestampsReply
	MethodClockSample Method = 4 // no body; reply: ClockSampleReply
	// MethodReplicaCreate has a ReplicaCreate body and an empty reply. The node replies once the
	// replica exists. If a chain replica already exists, the node replies once that replica has
	// installed the requested configuration.
	MethodReplicaCreate   Method = 5
	MethodReplicaRemove   Method = 6  // body: ReplicaRemove
	MethodHeartbeat       Method = 7  // body: Heartbeat; reply: HeartbeatReply
	MethodSnapshotFile    Method = 8  // body: SnapshotFile; reply: empty
	MethodRead            Method = 9  // body: ReadRequest, sent to a node with a replica; reply: ReadReply
	MethodPlacement       Method = 10 // body: PlacementRequest; reply: PlacementReply
	MethodSnapshotRequest Method = 11 // body: SnapshotRequest; reply: empty, and the snapshot follows
	MethodChangeMembers   Method = 12 // body: replication.Change; reply: empty, once it is applied
	MethodSplitKey        Method = 13 // no body; reply: the logical key that splits the range's data in half
	MethodEventRead       Method = 14 // body: EventRead, sent to the leader; reply: EventReadReply
	// MethodDeliveryStatuses is sent to a range's leader. The body is an EventRead in which Status
	// or Find is set, and the reply is a DeliveryStatuses.
	MethodDeliveryStatuses Method = 15
	MethodSessionOpen      Method = 16 // body: SessionOpen; reply: SessionOpened
	MethodSessionClose     Method = 18 // body: SessionClose; reply: empty
	MethodSessionEvents    Method = 19 // body: SessionEvents; leader to gateway; ID is the session; no reply
	MethodSessionEnd       Method = 20 // body: SessionEnd; leader to gateway; ID is the session; no reply
	MethodFence            Method = 21 // body: Fence; reply: empty if the replica has persisted the requested epoch
	MethodSeal             Method = 22 // body: replication.Seal; reply: empty, sent after the request is applied
	// MethodEndRanges has an EndRanges body and a RangesEnded reply. The node replies immediately,
	// so the caller must repeat the call until the reply lists all ranges.
	MethodEndRanges   Method = 23
	MethodStats       Method = 24 // no body; reply: Stats
	MethodGroupHour   Method = 25 // body: GroupHourRequest; reply: GroupHour
	MethodProblems    Method = 26 // no body; reply: Problems
	MethodReservation Method = 30 // body: Reservation, sent to the leader; reply: empty, once it is granted
	// MethodCoordinates has a Coordinates body. The reply is empty if the node is still working on
	// the transaction attempt. Otherwise the call fails.
	MethodCoordinates Method = 31
	// MethodBackupHold has a BackupHold body and a BackupHeld reply. The node replies once its
	// ranges have finished their in-flight writes, or once the pause has expired.
	MethodBackupHold Method = 35
	MethodBackupTake Method = 36 // body: BackupTake; reply: BackupTaken
	MethodBackupRead Method = 37 // body: BackupRead; reply: BackupRecords
	MethodBackupEnd  Method = 38 // body: BackupEnd; reply: empty
	MethodLocks      Method = 27 // body: LocksRequest; reply: Locks
	MethodParts      Method = 28 // body: PartsRequest; reply: Parts
	MethodPushStatus Method = 29 // body: PushStatusRequest; reply: PushStatus
	MethodChanges    Method = 32 // body: ChangesRequest, sent to the leader; reply: Changes
	MethodKeyLeases  Method = 33 // body: KeyLeasesRequest; reply: KeyLeases

	MethodConfirmFreeze Method = 39 // body: ConfirmFreeze; reply: empty
	MethodLoadSplitKey  Method = 40 // no body; reply: the logical key that divides the range's load

	// The body of these two methods is one byte, the feature level that is being finalized. Their
	// replies are empty.
	MethodConfirmRelease Method = 50
	MethodConvert        Method = 51

	MethodVerify Method = 52 // body: Verify; reply: Verification
	MethodJobs   Method = 53 // body: JobsRequest, sent to the leader; reply: Jobs

	MethodExtend Method = 54 // body: Extend, sent to the leader; reply: Extended
	// MethodYield has no body, and is sent to the head of a chain that is about to be replaced. The
	// empty reply comes once the head has recorded all deliveries.
	MethodYield Method = 55

	MethodPermits Method = 56 // body: Permits, sent to the leader; reply: empty

	MethodSnapshotKeepalive Method = 57 // body: SnapshotKeepalive; reply: empty

	// Method 58 is retired.
	MethodWatchJobs Method = 59 // body: WatchJobs, sent to the leader; reply: EndedJobs

	MethodQueued Method = 60 // body: Queued, sent to the caller; no reply
	MethodCount  Method = 61 // body: SpanCount; reply: SpanCount
)

// Name returns the name of a method in spans. Only the methods that serve client requests have one.
func (m Method) Name() string {
	return cmp.Or(methodNames[m], "Call")
}

var methodNames = map[Method]string{
	MethodPropose: "Propose", MethodReadIndex: "ReadIndex", MethodRead: "Read", MethodPlacement: "Placement",
	MethodEventRead: "EventRead", MethodDeliveryStatuses: "DeliveryStatuses", MethodReservation: "Reservation",
	MethodKeyLeases: "KeyLeases", MethodConfirmFreeze: "ConfirmFreeze", MethodLoadSplitKey: "LoadSplitKey",
	MethodJobs: "Jobs",
}
