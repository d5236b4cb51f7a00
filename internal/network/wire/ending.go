package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// EndRanges tells a node to end the logs of the ranges that it orders in a span. The topic or
// keyspace that has the span is being deleted.
//
// Before that, Close has the ranges refuse new writes. The reply names those that do so, and that
// no transaction needs any more.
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

// RangesEnded has the spans of ranges whose logs have ended for good, as replicas on the node know.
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
