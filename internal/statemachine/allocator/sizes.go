package allocator

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// SplitBytes returns the size in bytes above which a range is split automatically, or 0 if
// automatic splitting is disabled for the range.
func (v *View) SplitBytes(d *base.RangeDescriptor) uint64 {
	if d.Topic != 0 {
		return v.Split
	}
	if k := v.Catalogue.Keyspace(d.Keyspace); k != nil {
		return k.SplitBytes
	}
	return 0
}

// Large is a range that exceeds its split size, according to its leader's report.
type Large struct {
	*base.RangeDescriptor
	Leader base.NodeID
	Bytes  uint64
}

// Large returns the ranges that are large enough to split, among those that this planning pass has
// visited.
func (p *Pass) Large() (list []Large) {
	for d := range each(p.busy, p.steady, p.chains) {
		if d.larger(p.SplitBytes(d.RangeDescriptor)) && !d.Orphaned() {
			list = append(list, Large{d.RangeDescriptor, d.leader.node, d.leader.Bytes})
		}
	}
	return list
}

// larger reports whether the range is larger than `limit`, according to its leader. It returns
// false if `limit` is 0.
func (d visitedRange) larger(limit uint64) bool {
	return limit != 0 && d.leader.Bytes > limit && d.leader.SpanEpoch == d.SpanEpoch
}

// Larger returns a range's size in bytes if the range is larger than `limit`. It returns 0
// otherwise, and also if `limit` is 0.
func (v *View) Larger(d *base.RangeDescriptor, limit uint64, now clock.Mono) uint64 {
	if s := v.visit(d, now); s.larger(limit) {
		return s.leader.Bytes
	}
	return 0
}
