package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// EndRanges asks a node to permanently end the logs of the ranges that it leads in a span, because
// the topic or keyspace that owns the span is being deleted.
//
// A request with Close set is the preceding step: it makes the ranges reject new writes. Its
// response lists the ranges that are closed and that no transaction needs any more.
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

// RangesEnded is the response to EndRanges. It lists the spans of the ranges whose logs have ended
// permanently, according to the node's replicas.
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
