package wire

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// ReadRequest reads one range, all at one timestamp. It says which state the read returns (K7):
// linearizable, at a fresh timestamp, unless At, Newest or Local is set.
type ReadRequest struct {
	Newest  bool // linearizable, the newest versions of this one range, no timestamp
	Local   bool // all that the replica has applied
	Explain bool // the answer has ReadInfo
	// Behind and Age let a read of the newest versions miss something: it lacks at most so many
	// writes of the keys, or the state was the newest at most so long ago. A replica that can't
	// tell asks others, as for any such read.
	Behind uint32
	Age    time.Duration
	At     base.Timestamp // exactly the state at this timestamp
	// From is the node whose replica serves the read. That one asks others up to where it must
	// apply. 0: any node, and only the orderer takes reads that need it.
	From  base.NodeID
	Reads []Read
}

// Spans returns what the request looks at.
func (x *ReadRequest) Spans() []base.Span {
	spans := make([]base.Span, len(x.Reads))
	for i := range x.Reads {
		spans[i] = x.Reads[i].Span
	}
	return spans
}

// Scans says whether the request may look at any number of keys or versions.
func (x *ReadRequest) Scans() bool {
	return slices.ContainsFunc(x.Reads, func(r Read) bool { return !r.Span.IsPoint() || r.Options.History })
}

// Read is one range read. Span is of logical keys.
type Read struct {
	Span    base.Span
	Options mvcc.RangeOptions
}

// ReadReply answers a ReadRequest, its results in the order of the reads. With a
// Compacted fault beside it in the Reply, it says where history begins.
type ReadReply struct {
	At          base.Timestamp // at which was read
	GCThreshold base.Timestamp // of the range: reads below it are refused (K8)
	Results     []mvcc.RangeResult
	Info        *ReadInfo // nil unless it was asked for
}

// ReadInfo says how a read was served.
type ReadInfo struct {
	Node   base.NodeID // whose replica it was; 0: several
	Path   ReadPath
	Age    time.Duration // the state was the newest at most so long ago; -1: the node can't tell
	Behind uint32        // writes of the keys that the state surely lacks
	Epoch  uint64        // of the range's configuration
}

// ReadPath says whom a replica asked before it served a read. The numbers are those of the API.
type ReadPath uint8

// The paths of reads.
const (
	PathClean  ReadPath = 1 // nobody: it knew of each write that might be committed
	PathTail   ReadPath = 2 // the replica that learns first what is committed
	PathLeader ReadPath = 3
	PathLocal  ReadPath = 4 // nobody: the read may be old

	ReadPaths = 5 // how many there are, with 0
)

// String returns the path's name in metrics.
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
	if slices.ContainsFunc(x.Reads, usesVersionOptions) { // only nodes of command.HistoryLevel know that
		for i := range x.Reads {
			o := &x.Reads[i].Options
			some := o.Writer != (base.RequestID{})
			b = append(b, codec.Flag(optionHistory, o.History)|codec.Flag(optionWriter, some)|codec.Flag(optionChanged, o.Changed))
			if some {
				b = codec.AppendRequest(b, o.Writer)
			}
		}
	}
	return b
}

// Flags of a read, for options that commands never have. On the wire; never renumber.
const (
	optionHistory = 1 << iota
	optionWriter
	optionChanged // from command.ChangedLevel on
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
				d.Fail("a read has flags %#x, and looks for the request %v", flags, o.Writer)
			}
		}
		if !slices.ContainsFunc(x.Reads, usesVersionOptions) {
			d.Fail("it asks for no history, and says so")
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
