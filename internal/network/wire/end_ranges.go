package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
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

// RangesEnded is the response to EndRanges. It lists the spans of the ranges that have completed
// the requested step. The list reflects only what the replicas on the responding node know.
type RangesEnded struct{ Spans []base.Span }
