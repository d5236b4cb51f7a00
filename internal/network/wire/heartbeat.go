package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Heartbeat is a node's report about itself to placement (R1).
type Heartbeat struct {
	Node     catalogue.Node
	Capacity allocator.Capacity
	// Knows is the AsOf of the last answer that the node has. It knows the cluster's nodes as they
	// were then; 0 means that it does not.
	Knows base.Timestamp
	// Number is one higher than that of the process's last heartbeat.
	Number uint64
	// Full says that Replicas lists every replica of the node; else those that changed
	// since the last heartbeat, and Gone those that are not here any more.
	Full     bool
	Replicas []allocator.Replica
	Gone     []base.RangeID
	// Described are the ranges of HeartbeatReply.Describe, and those that changed and that this
	// node orders.
	Described []base.RangeDescriptor
	// Removed are replicas that were destroyed here, as far as the node remembers; not always
	// all of them.
	Removed []ReplicaRemove
	// Stopping says that the process ends soon, so its replicas should leave their chains.
	Stopping bool
	// Permissions is access.Rules.Changes of the rights that the node goes by.
	Permissions uint64
}

// MaxRemoved is how many of its removed replicas a heartbeat names.
const MaxRemoved = 64

// HeartbeatReply is placement's answer: the addresses of all nodes, and the changes that this
// node should make.
type HeartbeatReply struct {
	Nodes  []base.NodeDescriptor // none if they are as the node knows them
	System base.RangeDescriptor  // the system range, as the catalogue has it
	// ranges of which this node should hold a replica, and newer records of its chains
	Create       []base.RangeDescriptor
	Remove       []ReplicaRemove
	Transfer     []allocator.Transfer
	Describe     []base.RangeID  // ranges that placement does not know, or not as they are now
	Resend       bool            // placement lacks an earlier heartbeat: the next one must be full
	AsOf         base.Timestamp  // when the catalogue said so
	Forget       []ReplicaRemove // of Heartbeat.Removed: nobody creates these any more
	Expelled     bool            // the node is no member of the cluster any more
	Level        uint32          // the feature level that all nodes of the cluster support
	SnapshotRate uint64          // bytes of snapshots that the node may send, and receive, in a second
	// Lease says that the node's replicas of chains may answer reads by themselves, for 0.9 ×
	// allocator.LeaseLength since it sent the report. That does not hold for the ranges of Except,
	// nor for records installed since the report.
	Lease  bool
	Except []base.RangeID
	// Permissions is access.Rules.Changes as it was when the report came; 0 if nothing ever
	// changed, or if placement could not make sure.
	Permissions uint64
}

// Append implements Body.
func (x *Heartbeat) Append(b []byte) []byte {
	if b = x.append(b); x.Permissions != 0 { // only nodes of command.AccessLevel read it
		b = binary.AppendUvarint(b, x.Permissions)
	}
	return b
}

// append appends all but the rights, as it stands in a NodeReport too.
func (x *Heartbeat) append(b []byte) []byte {
	b = catalogue.AppendNode(b, &x.Node)
	b = codec.AppendNumbers(b, x.Capacity.DiskTotal, x.Capacity.DiskFree, x.Capacity.MemoryLimit,
		uint64(x.Capacity.CPUs))
	b = codec.AppendBool(codec.AppendNumbers(b, uint64(x.Knows), x.Number), x.Full)
	b = codec.AppendList(b, x.Replicas, appendReplica)
	b = codec.AppendList(b, x.Gone, appendRangeID)
	b = codec.AppendList(b, x.Described, codec.AppendRange)
	return codec.AppendBool(codec.AppendList(b, x.Removed, appendRemove), x.Stopping)
}

// Decode implements Body.
func (x *Heartbeat) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.read(&d)
	x.Permissions = readPermissionsVersion(&d)
	return d.End("Heartbeat")
}

// readPermissionsVersion reads the end of a message, if there is one.
func readPermissionsVersion(d *codec.Reader) uint64 {
	if d.Len() == 0 {
		return 0
	}
	n := d.Uvarint()
	if n == 0 {
		d.Fail("it ends with no change of rights")
	}
	return n
}

func (x *Heartbeat) read(d *codec.Reader) {
	catalogue.ReadNode(d, &x.Node)
	x.Capacity.DiskTotal = d.Uvarint()
	x.Capacity.DiskFree = d.Uvarint()
	x.Capacity.MemoryLimit = d.Uvarint()
	x.Capacity.CPUs = d.Uint32()
	x.Knows, x.Number, x.Full = base.Timestamp(d.Uvarint()), d.Uvarint(), d.Bool()
	x.Replicas = codec.List(d, 13, decodeReplica)
	x.Gone = codec.List(d, 1, readRangeID)
	x.Described = codec.List(d, codec.MinRange, (*codec.Reader).Range)
	x.Removed, x.Stopping = codec.List(d, 2, decodeRemove), d.Bool()
}

// The flags of a replica. The numbers of flagChain follow the others, so that only replicas of
// chains send them.
const (
	flagLeader = 1 << iota
	flagActive
	flagEffective
	flagChain
	flagWrites
	flagEnded
	flagHistory // only from command.HistoryLevel on
)

func appendReplica(b []byte, r *allocator.Replica) []byte {
	flags := byte(0)
	for i, set := range [...]bool{
		r.IsLeader, r.Active, r.Effective, r.Saved|uint64(r.WaitsFor)|r.WaitedMS|r.EntrySize != 0,
		r.Writes != base.Shares{}, r.Next != 0, r.Old|uint64(r.GCThreshold) != 0,
	} {
		if set {
			flags |= 1 << i
		}
	}
	b = codec.AppendNumbers(append(b, flags), uint64(r.Range), uint64(r.Replica), uint64(r.Leader), r.Term,
		r.Applied, r.Commit, r.Last, r.Bytes, r.Live, r.ConfigEpoch, r.SpanEpoch)
	b = binary.AppendVarint(b, r.NextDueMS)
	if flags&flagChain != 0 {
		b = codec.AppendNumbers(b, r.Saved, uint64(r.WaitsFor), r.WaitedMS, r.EntrySize)
	}
	if flags&flagWrites != 0 {
		b = append(b, r.Writes[:]...)
	}
	if flags&flagEnded != 0 {
		b = append(b, byte(r.Next))
	}
	if flags&flagHistory != 0 {
		b = codec.AppendNumbers(b, r.Old, uint64(r.GCThreshold))
	}
	return b
}

func decodeReplica(d *codec.Reader, r *allocator.Replica) {
	flags := d.Byte()
	if flags >= flagHistory<<1 {
		d.Fail("a replica has the unknown flags %#x", flags)
	}
	r.IsLeader, r.Active, r.Effective = flags&flagLeader != 0, flags&flagActive != 0, flags&flagEffective != 0
	r.Range = base.RangeID(d.Uvarint())
	r.Replica = base.ReplicaID(d.Uvarint())
	r.Leader = base.ReplicaID(d.Uvarint())
	r.Term = d.Uvarint()
	r.Applied = d.Uvarint()
	r.Commit = d.Uvarint()
	r.Last = d.Uvarint()
	r.Bytes = d.Uvarint()
	r.Live = d.Uvarint()
	r.ConfigEpoch = d.Uvarint()
	r.SpanEpoch = d.Uvarint()
	r.NextDueMS = d.Varint()
	if flags&flagChain != 0 {
		r.Saved, r.WaitsFor, r.WaitedMS, r.EntrySize = d.Uvarint(), base.ReplicaID(d.Uvarint()), d.Uvarint(),
			d.Uvarint()
	}
	if flags&flagWrites != 0 {
		for i := range r.Writes {
			r.Writes[i] = d.Byte()
		}
	}
	if flags&flagEnded != 0 {
		r.Next = base.Protocol(d.Byte())
	}
	if flags&flagHistory != 0 {
		if r.Old, r.GCThreshold = d.Uvarint(), base.Timestamp(d.Uvarint()); r.Old|uint64(r.GCThreshold) == 0 {
			d.Fail("a replica has an empty history")
		}
	}
}

// Append implements Body.
func (x *HeartbeatReply) Append(b []byte) []byte {
	b = codec.AppendRange(codec.AppendList(b, x.Nodes, codec.AppendNode), &x.System)
	b = codec.AppendList(b, x.Create, codec.AppendRange)
	b = codec.AppendList(b, x.Remove, appendRemove)
	b = codec.AppendList(b, x.Transfer, func(b []byte, t *allocator.Transfer) []byte {
		return codec.AppendNumbers(b, uint64(t.Range), uint64(t.To))
	})
	b = codec.AppendBool(codec.AppendList(b, x.Describe, appendRangeID), x.Resend)
	b = binary.AppendUvarint(b, uint64(x.AsOf))
	b = codec.AppendBool(codec.AppendList(b, x.Forget, appendRemove), x.Expelled)
	b = codec.AppendBool(codec.AppendNumbers(b, uint64(x.Level), x.SnapshotRate), x.Lease)
	if len(x.Except) > 0 || x.Permissions != 0 { // only nodes of command.ExceptLevel read it
		b = codec.AppendList(b, x.Except, appendRangeID)
	}
	if x.Permissions != 0 { // only nodes of command.AccessLevel read it
		b = binary.AppendUvarint(b, x.Permissions)
	}
	return b
}

func appendRangeID(b []byte, r *base.RangeID) []byte { return binary.AppendUvarint(b, uint64(*r)) }

func readRangeID(d *codec.Reader, r *base.RangeID) { *r = base.RangeID(d.Uvarint()) }

func appendRemove(b []byte, r *ReplicaRemove) []byte { return r.Append(b) }

// Decode implements Body.
func (x *HeartbeatReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Nodes = codec.List(&d, codec.MinNode, (*codec.Reader).Node)
	d.Range(&x.System)
	x.Create = codec.List(&d, codec.MinRange, (*codec.Reader).Range)
	x.Remove = codec.List(&d, 2, decodeRemove)
	x.Transfer = codec.List(&d, 2, func(d *codec.Reader, t *allocator.Transfer) {
		t.Range = base.RangeID(d.Uvarint())
		t.To = base.ReplicaID(d.Uvarint())
	})
	x.Describe, x.Resend = codec.List(&d, 1, readRangeID), d.Bool()
	x.AsOf = base.Timestamp(d.Uvarint())
	x.Forget, x.Expelled = codec.List(&d, 2, decodeRemove), d.Bool()
	x.Level, x.SnapshotRate, x.Lease = d.Uint32(), d.Uvarint(), d.Bool()
	if d.Len() > 0 {
		x.Except = codec.List(&d, 1, readRangeID)
		if x.Permissions = readPermissionsVersion(&d); len(x.Except) == 0 && x.Permissions == 0 {
			d.Fail("a lease has an empty list of exceptions")
		}
	}
	return d.End("HeartbeatReply")
}
