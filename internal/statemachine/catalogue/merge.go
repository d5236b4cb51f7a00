package catalogue

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

const (
	tableMerge     = "merge/"     // keyed by the ID of the right range; kept until the merge has ended
	tableAutomatic = "automatic/" // keyed by the logical key of a range boundary
)

// Merge records that a range is about to absorb its right neighbour (R3). The merge can happen only
// while both ranges have the span epochs in the record.
type Merge struct {
	Left, Right           base.RangeID
	LeftEpoch, RightEpoch uint64
	Requested             bool // by a user
}

// Automatic marks a range boundary that an automatic split has created. Only such boundaries
// disappear automatically.
type Automatic struct{}

// These are the tables for merges.
var (
	MergeTable     = Table[Merge]{1, "the record of a merge", appendMerge, readMerge, 0}
	AutomaticTable = Table[Automatic]{1, "the record of an automatic boundary",
		func(b []byte, _ *Automatic) []byte { return b }, func(*codec.Reader, *Automatic) {}, 0}
)

// MergeKey returns the key of the Merge record of the range that is to be absorbed.
func MergeKey(right base.RangeID) []byte { return orderedID(tableMerge, uint64(right)) }

// AutomaticKey returns the key of the Automatic record of the boundary at a logical key.
func AutomaticKey(boundary []byte) []byte { return append(systemKey(tableAutomatic), boundary...) }

// BoundaryOf is the inverse of AutomaticKey.
func BoundaryOf(key []byte) []byte { return key[len(systemKey(tableAutomatic)):] }

// AutomaticSpan returns the span of all Automatic records.
func AutomaticSpan() base.Span { return tableSpan(tableAutomatic) }

// AutomaticIn returns the span of the Automatic records of the boundaries in a span.
func AutomaticIn(s base.Span) base.Span {
	return base.Span{Start: AutomaticKey(s.Start), End: AutomaticKey(s.End)}
}

// MergeOf returns the merge in which a range takes part, or nil.
func (m *Memory) MergeOf(id base.RangeID) *Merge {
	if m.Merges.Len() == 0 {
		return nil
	}
	for x := range m.Merges.In(tableSpan(tableMerge)) {
		if x.Left == id || x.Right == id {
			return x
		}
	}
	return nil
}

// LeftOf returns the range of the same keyspace or topic that ends where d starts, or nil.
func (m *Memory) LeftOf(d *base.RangeDescriptor) *base.RangeDescriptor {
	left := m.Ranges.Get(RangeKey(base.Span{End: d.Span.Start}))
	if left == nil || left.Keyspace != d.Keyspace || left.Topic != d.Topic {
		return nil
	}
	return left
}

func appendMerge(b []byte, m *Merge) []byte {
	b = codec.AppendNumbers(b, uint64(m.Left), uint64(m.Right), m.LeftEpoch, m.RightEpoch)
	return codec.AppendBool(b, m.Requested)
}

func readMerge(r *codec.Reader, m *Merge) {
	m.Left, m.Right = base.RangeID(r.Uvarint()), base.RangeID(r.Uvarint())
	m.LeftEpoch, m.RightEpoch, m.Requested = r.Uvarint(), r.Uvarint(), r.Bool()
}
