package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// EndRanges asks a node to shut down the ranges of a topic or keyspace that is being deleted. It
// applies to the ranges within Span that the receiving node leads. The sender uses it in two steps:
//   - First with Close set to true. The ranges start to reject new writes. The response lists the
//     closed ranges that no transaction needs any more.
//   - Then with Close set to false. The ranges end their logs permanently.
type EndRanges struct {
	Span  base.Span
	Close bool
}

// Append implements Body.
func (x *EndRanges) Append(b []byte) []byte {
	return codec.AppendBool(codec.AppendSpan(b, x.Span), x.Close)
}

// Decode implements Body.
func (x *EndRanges) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Span, x.Close = d.Span(), d.Bool()
	return d.End("EndRanges")
}

// RangesEnded is the response to EndRanges. It lists the spans of the ranges that have completed
// the requested step. The list reflects only what the replicas on the responding node know.
type RangesEnded struct{ Spans []base.Span }

// Append implements Body.
func (x *RangesEnded) Append(b []byte) []byte {
	return codec.AppendSpans(b, x.Spans)
}

// Decode implements Body.
func (x *RangesEnded) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Spans = d.Spans()
	return d.End("RangesEnded")
}
