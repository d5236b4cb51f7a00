package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Heartbeat is a node's periodic status report to the placement service (R1).
type Heartbeat struct {
	Node     catalogue.Node
	Capacity allocator.Capacity
	// NodesAsOf tells the placement service whether the sender's list of cluster nodes is up to
	// date. The sender copies the value from the AsOf field of the last HeartbeatReply. It is 0 if
	// the sender has no list.
	NodesAsOf base.Timestamp
	// Number is the heartbeat's sequence number. The sending process increments it for each
	// heartbeat.
	Number uint64
	// Full is true if the field Replicas lists every replica on the node. Otherwise the heartbeat
	// is a delta, and Replicas lists only those that have changed since the last heartbeat. In a
	// delta, the field Gone lists the ranges whose replicas have left the node.
	Full     bool
	Replicas []allocator.Replica
	Gone     []base.RangeID
	// Described holds range descriptors for the placement service. It includes those that the
	// service requested in HeartbeatReply.Describe. It also includes any changed descriptors of
	// ranges that this node leads.
	Described []base.RangeDescriptor
	// Removed lists replicas that were destroyed on this node. The list may be incomplete.
	Removed []ReplicaRemove
	// Stopping is true if the node's process is about to exit. The placement service should then
	// remove the node's replicas from their chains.
	Stopping bool
	// Permissions is the version number of the access control rules that the node enforces. See
	// rbac.Rules.Changes.
	Permissions uint64
}

// MaxRemoved is the maximum number of entries in Heartbeat.Removed.
const MaxRemoved = 64

// HeartbeatReply is the placement service's response to a Heartbeat. It holds the addresses of all
// nodes, and the changes that the receiving node should make.
type HeartbeatReply struct {
	Nodes  []base.NodeDescriptor // all nodes of the cluster; empty if the receiver's copy is up to date
	System base.RangeDescriptor  // the system range's descriptor, as stored in the catalogue
	// Create lists the ranges for which the node should create a replica. If the node already has a
	// replica of a listed chain, it installs the newer configuration from the descriptor instead.
	Create   []base.RangeDescriptor
	Remove   []ReplicaRemove
	Transfer []allocator.Transfer
	Describe []base.RangeID // ranges whose current descriptors the placement service needs
	Resend   bool           // an earlier heartbeat was lost, so the next one must list all replicas
	AsOf     base.Timestamp // when the placement service's view of the catalogue was current
	// Forget lists destroyed replicas whose tombstones the node is allowed to delete. The node
	// reported them in Heartbeat.Removed, and the placement service will never ask it to create
	// them again.
	Forget       []ReplicaRemove
	Expelled     bool   // the node has been removed from the cluster
	Level        uint32 // the feature level that all nodes of the cluster support
	SnapshotRate uint64 // limit in bytes per second on the node's snapshot traffic, in each direction
	// Lease allows the node's chain replicas to serve reads locally. The lease lasts for 0.9 ×
	// allocator.LeaseLength, counted from when the node sent the heartbeat. It does not apply to
	// the ranges listed in the field Except. It also does not apply to a chain whose configuration
	// the node installed after sending the heartbeat.
	Lease  bool
	Except []base.RangeID
	// Permissions is the version number of the cluster's access control rules (rbac.Rules.Changes).
	// The placement service reports the version that was current when it received the heartbeat.
	// The field is 0 if the rules have never changed, or if the service could not confirm their
	// version.
	Permissions uint64
	// Quotas is nil if the feature level is below command.LimitsLevel.
	Quotas *Quotas
}

// Quotas lists the keyspaces that have reached their quotas.
type Quotas struct{ Full []FullKeyspace }

// FullKeyspace identifies a keyspace that has reached its quota. The name is for error messages.
type FullKeyspace struct {
	ID   base.KeyspaceID
	Name string
}

// Append implements Body.
func (x *Heartbeat) Append(b []byte) []byte {
	if b = x.append(b); x.Permissions != 0 { // nodes below feature level command.AccessLevel cannot decode Permissions
		b = binary.AppendUvarint(b, x.Permissions)
	}
	return b
}

// append encodes all fields except Permissions, and appends them to b. NodeReport uses this
// encoding too.
func (x *Heartbeat) append(b []byte) []byte {
	b = catalogue.AppendNode(b, &x.Node)
	b = codec.AppendNumbers(b, x.Capacity.DiskTotal, x.Capacity.DiskFree, x.Capacity.MemoryLimit,
		uint64(x.Capacity.CPUs))
	b = codec.AppendBool(codec.AppendNumbers(b, uint64(x.NodesAsOf), x.Number), x.Full)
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

// readPermissionsVersion reads the optional Permissions field at the end of a message. It returns 0
// if the field is absent.
func readPermissionsVersion(d *codec.Reader) uint64 {
	if d.Len() == 0 {
		return 0
	}
	n := d.Uvarint()
	if n == 0 {
		d.Fail("the optional permissions version must not be 0 when present")
	}
	return n
}

func (x *Heartbeat) read(d *codec.Reader) {
	catalogue.ReadNode(d, &x.Node)
	x.Capacity.DiskTotal = d.Uvarint()
	x.Capacity.DiskFree = d.Uvarint()
	x.Capacity.MemoryLimit = d.Uvarint()
	x.Capacity.CPUs = d.Uint32()
	x.NodesAsOf, x.Number, x.Full = base.Timestamp(d.Uvarint()), d.Uvarint(), d.Bool()
	x.Replicas = codec.List(d, 13, decodeReplica)
	x.Gone = codec.List(d, 1, readRangeID)
	x.Described = codec.List(d, codec.MinRange, (*codec.Reader).Range)
	x.Removed, x.Stopping = codec.List(d, 2, decodeRemove), d.Bool()
}

// These are the flags of a replica in a heartbeat. If flagChain is set, extra fields for chain
// replication follow the common fields. Raft replicas omit those fields.
const (
	flagLeader = 1 << iota
	flagActive
	flagEffective
	flagChain
	flagWrites
	flagEnded
	flagHistory   // requires feature level command.HistoryLevel
	flagUncounted // requires feature level command.LimitsLevel
)

// These flags are the highest bits of the byte that flagEnded announces, because the byte of flags
// is full. They require feature level command.MergeLevel. base.NoProtocol includes the bit of
// flagRestoring, so a replica whose log has ended cannot report a restore.
const (
	flagRestoring = 1 << 6
	flagLoad      = 1 << 7
)

func appendReplica(b []byte, r *allocator.Replica) []byte {
	flags := byte(0)
	for i, set := range [...]bool{
		r.IsLeader, r.Active, r.Effective, r.Saved|uint64(r.WaitsFor)|r.WaitedMS|r.EntrySize != 0,
		r.Writes != base.Shares{}, r.Next != 0 || r.Load != 0 || r.Restoring,
		r.Old|uint64(r.GCThreshold) != 0, r.Uncounted,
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
		b = append(b, byte(r.Next)|codec.Flag(flagLoad, r.Load != 0)|codec.Flag(flagRestoring, r.Restoring))
	}
	if r.Load != 0 {
		b = binary.AppendUvarint(b, r.Load)
	}
	if flags&flagHistory != 0 {
		b = codec.AppendNumbers(b, r.Old, uint64(r.GCThreshold))
	}
	return b
}

func decodeReplica(d *codec.Reader, r *allocator.Replica) {
	flags := d.Byte()
	r.Uncounted = flags&flagUncounted != 0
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
		next := d.Byte()
		if r.Next = base.Protocol(next &^ flagLoad); r.Next != base.NoProtocol {
			r.Next, r.Restoring = r.Next&^flagRestoring, next&flagRestoring != 0
		}
		if next&flagLoad != 0 {
			if r.Load = d.Uvarint(); r.Load == 0 {
				d.Fail("the optional load of a replica must not be 0 when present")
			}
		}
	}
	if flags&flagHistory != 0 {
		if r.Old, r.GCThreshold = d.Uvarint(), base.Timestamp(d.Uvarint()); r.Old|uint64(r.GCThreshold) == 0 {
			d.Fail("the optional history fields of a replica must not be 0 when present")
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
	// Omit the field unless it is needed, because nodes below feature level command.ExceptLevel
	// cannot decode it. It is needed if it has entries, or if another field follows it.
	if len(x.Except) > 0 || x.Permissions != 0 || x.Quotas != nil {
		b = codec.AppendList(b, x.Except, appendRangeID)
	}
	if x.Permissions != 0 || x.Quotas != nil { // nodes below command.AccessLevel cannot decode this field
		b = binary.AppendUvarint(b, x.Permissions)
	}
	if x.Quotas != nil {
		b = codec.AppendList(b, x.Quotas.Full, func(b []byte, k *FullKeyspace) []byte {
			return codec.AppendBytes(binary.AppendUvarint(b, uint64(k.ID)), k.Name)
		})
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
	lastIsEmpty := false
	if d.Len() > 0 {
		x.Except = codec.List(&d, 1, readRangeID)
		lastIsEmpty = len(x.Except) == 0
	}
	if d.Len() > 0 {
		x.Permissions = d.Uvarint()
		lastIsEmpty = x.Permissions == 0
	}
	if d.Len() > 0 {
		x.Quotas = &Quotas{Full: codec.List(&d, 2, func(d *codec.Reader, k *FullKeyspace) {
			k.ID, k.Name = base.KeyspaceID(d.Uvarint()), d.Text()
		})}
	} else if lastIsEmpty {
		d.Fail("the last optional field must not be empty")
	}
	return d.End("HeartbeatReply")
}
