package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Body is the payload of a frequent Call or Reply, with a hand-written encoding. Its concrete type
// depends on the method. The others have a Control.
//
// Append appends the encoding to b. Decode decodes all of b into the receiver, which must be a zero
// value. The decoded byte slices share memory with b. Decode returns a Corrupt error for any input
// that Append cannot have produced.
type Body interface {
	Append(b []byte) []byte
	Decode(b []byte) error
}

// ReadIndex asks a range's leader for a read index, as in Raft. A replica may serve the read once
// it has applied the log up to that index (K4).
type ReadIndex struct {
	At      base.Timestamp // the read timestamp; 0 asks the leader for a fresh one
	Newest  bool           // the read has no timestamp, and returns the newest versions in this one range
	Spans   []base.Span    // the spans to read; empty means all keys
	Witness Witness
}

// Flags of an encoded ReadIndex.
const (
	readIndexNewest = 1 << iota
	readIndexWitness
	readIndexFlags = 1<<iota - 1
)

// Append implements Body.
func (x *ReadIndex) Append(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(x.At))
	b = append(b, codec.Flag(readIndexNewest, x.Newest)|codec.Flag(readIndexWitness, x.Witness.present()))
	b = x.Witness.append(b)
	if len(x.Spans) > 0 {
		b = codec.AppendSpans(b, x.Spans)
	}
	return b
}

// Decode implements Body.
func (x *ReadIndex) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.At = base.Timestamp(d.Uvarint())
	flags := d.Byte()
	if flags > readIndexFlags {
		d.Fail("unknown flags %#x", flags)
	}
	x.Newest = flags&readIndexNewest != 0
	if flags&readIndexWitness != 0 {
		x.Witness.read(&d)
	}
	if d.Len() > 0 {
		x.Spans = d.Spans()
		if len(x.Spans) == 0 {
			d.Fail("the optional list of spans must not be empty when present")
		}
	}
	return d.End("ReadIndex")
}

// ReadIndexReply allows a replica to serve a read at the timestamp At. The replica must first apply
// its log up to Mark.Index. If it sees a term higher than Mark.Term in the meantime, it must
// request a new read index.
type ReadIndexReply struct {
	At   base.Timestamp
	Mark base.LogMark
}

// Append implements Body.
func (x *ReadIndexReply) Append(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(x.At))
	return codec.AppendMark(b, x.Mark)
}

// Decode implements Body.
func (x *ReadIndexReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.At = base.Timestamp(d.Uvarint())
	x.Mark = d.Mark()
	return d.End("ReadIndexReply")
}

// Timestamps asks the oracle for timestamps.
type Timestamps struct {
	N       uint32 // the number of timestamps
	Witness Witness
}

// Append implements Body.
func (x *Timestamps) Append(b []byte) []byte {
	return x.Witness.append(binary.AppendUvarint(b, uint64(x.N)))
}

// Decode implements Body.
func (x *Timestamps) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.N = d.Uint32()
	if d.Len() > 0 {
		x.Witness.read(&d)
	}
	return d.End("Timestamps")
}

// TimestampsReply is the oracle's response. It grants N consecutive timestamps, starting at First.
type TimestampsReply struct {
	First base.Timestamp
	N     uint32
}

// Append implements Body.
func (x *TimestampsReply) Append(b []byte) []byte {
	return codec.AppendNumbers(b, uint64(x.First), uint64(x.N))
}

// Decode implements Body.
func (x *TimestampsReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.First = base.Timestamp(d.Uvarint())
	x.N = d.Uint32()
	return d.End("TimestampsReply")
}

// ClockSampleReply is a reading of a node's wall clock.
type ClockSampleReply struct {
	WallMS int64 // milliseconds since 1970
}

// Append implements Body.
func (x *ClockSampleReply) Append(b []byte) []byte { return binary.AppendVarint(b, x.WallMS) }

// Decode implements Body.
func (x *ClockSampleReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.WallMS = d.Varint()
	return d.End("ClockSampleReply")
}

// ReplicaCreate asks a node to create a replica of a range.
type ReplicaCreate struct {
	Descriptor base.RangeDescriptor
	Campaign   bool // start an election at once, even if the replica is not listed first in Descriptor
	// AsOf is a timestamp at which the range was listed in the catalogue.
	AsOf base.Timestamp
}

// Fence asks a replica of a chain to stop taking part in every chain configuration whose
// ConfigEpoch is at most Epoch.
type Fence struct{ Epoch uint64 }

// ReplicaRemove asks a node to destroy a replica.
type ReplicaRemove struct {
	Range   base.RangeID
	Replica base.ReplicaID
}

// SnapshotFile is one piece of a snapshot. The pieces are sent in order, starting with Seq 0, and
// the final one has Last set.
type SnapshotFile struct {
	Range base.RangeID
	From  base.ReplicaID
	To    base.ReplicaID
	ID    uint64 // identifies the snapshot; chosen by the sender
	Seq   uint32
	Last  bool
	Meta  replication.SnapshotMeta
	State []byte // the range's state record
	File  []byte
	Sum   uint32 // CRC32C of File
}

// Append implements Body.
func (x *SnapshotFile) Append(b []byte) []byte {
	b = codec.AppendNumbers(b, uint64(x.Range), uint64(x.From), uint64(x.To), x.ID, uint64(x.Seq))
	b = codec.AppendBool(b, x.Last)
	b = appendSnapshotMeta(b, &x.Meta)
	b = codec.AppendBytes(b, x.State)
	b = codec.AppendBytes(b, x.File)
	return binary.AppendUvarint(b, uint64(x.Sum))
}

// Decode implements Body.
func (x *SnapshotFile) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Range = base.RangeID(d.Uvarint())
	x.From = base.ReplicaID(d.Uvarint())
	x.To = base.ReplicaID(d.Uvarint())
	x.ID = d.Uvarint()
	x.Seq = d.Uint32()
	x.Last = d.Bool()
	decodeSnapshotMeta(&d, &x.Meta)
	x.State = d.Bytes()
	x.File = d.Bytes()
	x.Sum = d.Uint32()
	return d.End("SnapshotFile")
}
