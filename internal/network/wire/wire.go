// Package wire defines the messages between nodes and encodes them. It does not know how they
// travel.
package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Message is one message between nodes; exactly one field is set.
type Message struct {
	Replication *replication.Message
	Call        *Call
	Reply       *Reply
}

// Call asks a node to do something, or tells it something (methods without a reply).
type Call struct {
	ID     uint64 // chosen by the caller; the reply, or the session, carries it
	Method Method
	Range  base.RangeID // 0 if the method is not about one range
	Body   []byte       // by method
	// TimeoutMS is how long, from receipt, the caller goes on waiting; 0: no limit.
	TimeoutMS uint32
}

// Reply answers a Call, or is a part of a long answer.
type Reply struct {
	ID    uint64
	Fault *fault.Error // nil if done; its cause does not travel
	Body  []byte       // by method
	// Total is the length of the whole body if this is the part of it from Offset on, which
	// has no Fault; 0 if it is whole.
	Offset, Total uint64
}

// Method is the kind of a Call. On the wire; never renumber.
type Method uint8

// Methods.
const (
	MethodPropose     Method = 1 // body: command envelope; reply: command result
	MethodReadIndex   Method = 2 // body: Barrier; reply: ReadIndexReply
	MethodTimestamps  Method = 3 // body: Stamps; reply: TimestampsReply (the oracle)
	MethodClockSample Method = 4 // no body; reply: ClockSampleReply
	// body: ReplicaCreate; reply: empty, once the replica is there, or has installed the record of
	// its chain
	MethodReplicaCreate    Method = 5
	MethodReplicaRemove    Method = 6  // body: ReplicaRemove
	MethodHeartbeat        Method = 7  // body: Heartbeat; reply: HeartbeatReply
	MethodSnapshotFile     Method = 8  // body: SnapshotFile; reply: empty
	MethodRead             Method = 9  // body: ReadRequest at an orderer; reply: ReadReply
	MethodPlacement        Method = 10 // body: PlacementRequest; reply: PlacementReply (placement)
	MethodSnapshotRequest  Method = 11 // body: SnapshotRequest; reply: empty, and the snapshot follows
	MethodChangeMembers    Method = 12 // body: replication.Change; reply: empty, once it is applied
	MethodSplitKey         Method = 13 // no body; reply: the logical key that halves the range's bytes
	MethodEventRead        Method = 14 // body: EventRead at an orderer; reply: EventReadReply
	MethodDeliveryStatuses Method = 15 // body: EventRead with Status or Find, at an orderer; reply: DeliveryStatuses
	MethodSessionOpen      Method = 16 // body: SessionOpen; reply: SessionOpened
	MethodSessionClose     Method = 18 // body: SessionClose; reply: empty
	MethodSessionEvents    Method = 19 // body: SessionEvents; orderer → gateway, ID is the session, no reply
	MethodSessionEnd       Method = 20 // body: SessionEnd; orderer → gateway, ID is the session, no reply
	MethodFence            Method = 21 // body: Fence; reply: empty if that is durable already
	MethodSeal             Method = 22 // body: replication.Seal; reply: empty, once it is applied
	MethodEndRanges        Method = 23 // body: EndRanges; reply: RangesEnded at once, so ask again until it has all
	MethodStats            Method = 24 // no body; reply: Figures
	MethodGroupHour        Method = 25 // body: GroupHourRequest; reply: GroupHour
	MethodProblems         Method = 26 // no body; reply: Problems
	MethodReservation      Method = 30 // body: Turn at an orderer; reply: empty, once the transaction has the turn
	// body: Coordinates; reply: empty if the node still works on the attempt, else an error
	MethodCoordinates Method = 31
	// body: BackupHold; reply: BackupHeld, once the ranges are still or the hold is over
	MethodBackupHold Method = 35
	MethodBackupTake Method = 36 // body: BackupTake; reply: BackupTaken
	MethodBackupRead Method = 37 // body: BackupRead; reply: BackupRecords
	MethodBackupEnd  Method = 38 // body: BackupEnd; reply: empty
	MethodLocks      Method = 27 // body: LocksRequest; reply: Locks
	MethodParts      Method = 28 // body: PartsRequest; reply: Parts
)
