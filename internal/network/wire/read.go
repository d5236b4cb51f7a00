package wire

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// ReadRequest holds one or more reads of a single range, which are all served at the same
// timestamp. By default the reads are linearizable and use a fresh timestamp. The fields At, Newest
// and Local select other consistency modes (K7).
type ReadRequest struct {
	Newest  bool // a linearizable read of the newest versions in a single range; needs no timestamp
	Local   bool // reads whatever state the replica has applied, which may be stale
	Explain bool // requests a ReadInfo in the response
	// Behind and Age allow bounded staleness in a read of the newest versions. Behind is the
	// maximum number of recent writes to the keys that the result may miss. Age is the maximum time
	// by which the result may be out of date. The result has to satisfy only one of the two bounds.
	// A replica that can guarantee neither contacts other replicas, as for a linearizable read.
	Behind uint32
	Age    time.Duration
	At     base.Timestamp // reads the state at exactly this timestamp
	// From is the node whose replica must serve the read. That replica obtains a read index from
	// other replicas if necessary. With 0, any replica may serve the read, but a follower rejects a
	// read that needs the leader.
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

// Read is a read of one span of logical keys.
type Read struct {
	Span    base.Span
	Options mvcc.RangeOptions
}

// ReadReply is the response to a ReadRequest, with the results in the order of the reads. A Reply
// with a Compacted error also carries a ReadReply, to report the GC threshold.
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
	Age    time.Duration // upper bound of the staleness of the result; -1 if it is unknown
	Behind uint32        // number of recent writes of the keys that the result is known to lack
	Epoch  uint64        // the version of the range's membership (ConfigEpoch)
}

// ReadPath specifies which other replica, if any, a replica consulted before it served a read. The
// values are the same as in the public API.
type ReadPath uint8

// These are the read paths.
const (
	// consulted no other replica, because the serving replica knew of every write that might be
	// committed
	PathClean  ReadPath = 1
	PathTail   ReadPath = 2 // consulted the chain's tail, which is the first to learn of commits
	PathLeader ReadPath = 3
	PathLocal  ReadPath = 4 // consulted no replica, and the result may be stale

	ReadPaths = 5 // number of values, including 0
)

// String returns the path's label value in metrics.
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
	// Encode the version options only if a read uses them, because nodes below feature level
	// command.HistoryLevel cannot decode them.
	if slices.ContainsFunc(x.Reads, usesVersionOptions) {
		for i := range x.Reads {
			o := &x.Reads[i].Options
			some := o.Writer != (base.RequestID{})
			b = append(b, codec.Flag(optionHistory, o.History)|codec.Flag(optionWriter, some)|codec.Flag(optionChanged,
				o.Changed))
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
	optionChanged // requires feature level command.ChangedLevel
)

func usesVersionOptions(r Read) bool {
	return r.Options.History || r.Options.Changed || r.Options.Writer != (base.RequestID{})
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
			if o.History, o.Changed = flags&optionHistory != 0, flags&optionChanged != 0; flags&optionWriter != 0 {
				o.Writer = d.Request()
			}
			if flags >= optionChanged<<1 || flags&optionWriter != 0 && o.Writer == (base.RequestID{}) {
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
