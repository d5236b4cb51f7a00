package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// EndRanges is part of deleting a topic or keyspace, which owns Span. It applies to the ranges in
// Span that the receiving node leads, and is sent in two steps:
//  1. With Close set, the ranges start to reject new writes. The response lists the closed ranges
//     that no transaction needs any more.
//  2. Without Close, the ranges end their logs permanently.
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
// the requested step, as far as the responding node's replicas know.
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
