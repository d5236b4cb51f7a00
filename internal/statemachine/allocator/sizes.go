package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// SplitBytes returns the size above which a range should split by itself, in bytes; 0: never.
func (v *View) SplitBytes(d *base.RangeDescriptor) uint64 {
	if d.Topic != 0 {
		return v.Split
	}
	if k := v.Catalogue.Keyspace(d.Keyspace); k != nil {
		return k.SplitBytes
	}
	return 0
}

// Large is a range that has grown, as its orderer reports it.
type Large struct {
	*base.RangeDescriptor
	Leader base.NodeID
	Bytes  uint64
}

// Large returns the ranges of this look that should split.
func (p *Pass) Large() (list []Large) {
	for _, d := range slices.Concat(p.busy, p.steady, p.chains) {
		if d.larger(p.SplitBytes(d.RangeDescriptor)) && !d.Orphaned() {
			list = append(list, Large{d.RangeDescriptor, d.leader.node, d.leader.Bytes})
		}
	}
	return list
}

// larger says whether a range has more bytes than a limit, as its orderer reports. A limit of 0 is
// none.
func (d visitedRange) larger(limit uint64) bool {
	return limit != 0 && d.leader.Bytes > limit && d.leader.SpanEpoch == d.SpanEpoch
}

// Larger returns the size of a range in bytes if it is above a limit, else 0. A limit of 0 is none.
func (v *View) Larger(d *base.RangeDescriptor, limit uint64, now clock.Mono) uint64 {
	if s := v.visit(d, now); s.larger(limit) {
		return s.leader.Bytes
	}
	return 0
}
