package wire

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// ReadRequest holds one or more reads from a single range. All of them are served at the same
// timestamp. By default, they are linearizable and use a fresh timestamp. The fields At, Newest and
// Local select other consistency modes (K7).
type ReadRequest struct {
	Newest  bool // read the newest versions in one range, linearizably and without a timestamp
	Local   bool // read the replica's applied state, which can be stale
	Explain bool // requests a ReadInfo in the response
	// Behind and Age let a read of the newest versions return a stale result, within bounds. The
	// result can miss up to Behind recent writes to the keys, or be out of date by up to Age. It
	// only has to satisfy one of the two bounds. If a replica can guarantee neither, it contacts
	// other replicas, as it would for a linearizable read.
	Behind uint32
	Age    time.Duration
	At     base.Timestamp // reads the state at exactly this timestamp
	// From, if not 0, is the node whose replica must serve the read. That replica obtains a read
	// index from other replicas if necessary. If From is 0, the read can go to any replica, but a
	// follower rejects it if it needs the leader.
	From  base.NodeID
	Reads []Read
}

// Spans returns the spans that the request reads.
func (x *ReadRequest) Spans() []base.Span {
	spans := make([]base.Span, len(x.Reads))
	for i := range x.Reads {
		spans[i] = x.Reads[i].Span
	}
	return spans
}

// Scans reports whether the request may read an unbounded number of keys or versions.
func (x *ReadRequest) Scans() bool {
	return slices.ContainsFunc(x.Reads, func(r Read) bool { return !r.Span.IsPoint() || r.Options.History })
}

// Read asks for the keys and values in one span of logical keys.
type Read struct {
	Span    base.Span
	Options mvcc.RangeOptions
}

// ReadReply is the response to a ReadRequest. Its results are in the same order as the reads. A
// response with a Compacted error includes a ReadReply too, so that the caller learns the GC
// threshold.
type ReadReply struct {
	At          base.Timestamp // the timestamp at which the reads were served
	GCThreshold base.Timestamp // the range rejects reads below this timestamp (K8)
	Results     []mvcc.RangeResult
	Info        *ReadInfo // nil unless the request set Explain
}

// ReadInfo describes how a read was served.
type ReadInfo struct {
	Node   base.NodeID // the node whose replica served the read; 0 if several did
	Path   ReadPath
	Age    time.Duration // the result is at most this stale; -1 if unknown
	Behind uint32        // the result is known to miss this many recent writes to the keys
	Epoch  uint64        // the version of the range's membership (ConfigEpoch)
}

// ReadPath tells whether the replica that served a read had to contact another replica first, and
// which one. The values are the same as in the public API.
type ReadPath uint8

// These are the values of ReadPath.
const (
	// PathClean means that the replica contacted no other replica, because it already knew of every
	// write that could have been committed.
	PathClean  ReadPath = 1
	PathTail   ReadPath = 2 // the replica asked the chain's tail, which learns of commits first
	PathLeader ReadPath = 3
	PathLocal  ReadPath = 4 // the replica contacted no other replica, so the result can be stale

	ReadPaths = 5 // number of values, including 0
)

// String returns the name of the path, for use as a metric label.
func (p ReadPath) String() string {
	return [ReadPaths]string{"unknown", "clean", "tail", "orderer", "local"}[p]
}

// Append implements Body.
func (x *ReadRequest) Append(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(x.At))
	b = codec.AppendBool(codec.AppendBool(codec.AppendBool(b, x.Newest), x.Local), x.Explain)
	b = codec.AppendNumbers(b, uint64(x.Age), uint64(x.Behind), uint64(x.From))
	b = codec.AppendList(b, x.Reads, func(b []byte, r *Read) []byte {
		return mvcc.AppendRangeOptions(codec.AppendSpan(b, r.Span), &r.Options)
	})
	// Encode the options History, Changed, NoCount and Writer only if a read uses them.
	if slices.ContainsFunc(x.Reads, usesVersionOptions) {
		for i := range x.Reads {
			o := &x.Reads[i].Options
			some := o.Writer != (base.RequestID{})
			b = append(b, codec.Flag(optionHistory, o.History)|codec.Flag(optionWriter, some)|
				codec.Flag(optionChanged, o.Changed)|codec.Flag(optionNoCount, o.NoCount))
			if some {
				b = codec.AppendRequest(b, o.Writer)
			}
		}
	}
	return b
}

// These flags encode the read options that only a ReadRequest can have. Reads inside replicated
// commands never use them. The flags are sent on the wire; never renumber them.
const (
	optionHistory = 1 << iota
	optionWriter
	optionChanged
	optionNoCount
)

func usesVersionOptions(r Read) bool {
	return r.Options.History || r.Options.Changed || r.Options.NoCount || r.Options.Writer != (base.RequestID{})
}

// Decode implements Body.
func (x *ReadRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.At = base.Timestamp(d.Uvarint())
	x.Newest = d.Bool()
	x.Local = d.Bool()
	x.Explain = d.Bool()
	x.Age, x.Behind, x.From = time.Duration(d.Uvarint()), d.Uint32(), base.NodeID(d.Uvarint())
	x.Reads = codec.List(&d, 3, func(d *codec.Reader, r *Read) {
		r.Span = d.Span()
		mvcc.ReadRangeOptions(d, &r.Options)
	})
	if d.Len() > 0 {
		for i := range x.Reads {
			o, flags := &x.Reads[i].Options, d.Byte()
			o.NoCount = flags&optionNoCount != 0
			if o.History, o.Changed = flags&optionHistory != 0, flags&optionChanged != 0; flags&optionWriter != 0 {
				o.Writer = d.Request()
			}
			if flags >= optionNoCount<<1 || flags&optionWriter != 0 && o.Writer == (base.RequestID{}) {
				d.Fail("a read has invalid option flags %#x (writer request ID %v)", flags, o.Writer)
			}
		}
		if !slices.ContainsFunc(x.Reads, usesVersionOptions) {
			d.Fail("the optional section with the reads' version options is present, but no read uses such an option")
		}
	}
	return d.End("ReadRequest")
}

// Append implements Body.
func (x *ReadReply) Append(b []byte) []byte {
	b = codec.AppendNumbers(b, uint64(x.At), uint64(x.GCThreshold))
	b = codec.AppendBool(b, x.Info != nil)
	if i := x.Info; i != nil {
		b = binary.AppendVarint(codec.AppendNumbers(b, uint64(i.Node), uint64(i.Path), uint64(i.Behind), i.Epoch),
			int64(i.Age))
	}
	return codec.AppendList(b, x.Results, mvcc.AppendRangeResult)
}

// Decode implements Body.
func (x *ReadReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.At = base.Timestamp(d.Uvarint())
	x.GCThreshold = base.Timestamp(d.Uvarint())
	if x.Info = nil; d.Bool() {
		x.Info = &ReadInfo{
			Node:   base.NodeID(d.Uvarint()),
			Path:   ReadPath(d.Uint32()),
			Behind: d.Uint32(),
			Epoch:  d.Uvarint(),
			Age:    time.Duration(d.Varint()),
		}
	}
	x.Results = codec.List(&d, mvcc.MinRangeResult, mvcc.ReadRangeResult)
	return d.End("ReadReply")
}
