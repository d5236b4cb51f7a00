package allocator

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Newer reports whether the descriptor `is`, which a range's leader reported, supersedes the
// catalogue record `was`. The record may belong to another range that covered the same keys. For a
// chain, Newer ignores the configuration epoch, because the catalogue is authoritative for chain
// membership.
func Newer(is, was *base.RangeDescriptor) bool {
	return is.SpanEpoch > was.SpanEpoch ||
		is.Range == was.Range && is.SpanEpoch == was.SpanEpoch && is.ConfigEpoch > was.ConfigEpoch &&
			is.Protocol != base.ProtocolChain
}

// follow returns the catalogue record to write for a descriptor that a leader reported. The
// argument `was` is the range's current record, or nil if there is none. For a chain, follow keeps
// the member list of the current record, because the reporting replica may not have received the
// latest list yet.
func follow(reported, was *base.RangeDescriptor) *base.RangeDescriptor {
	if reported.Protocol != base.ProtocolChain || was == nil {
		return reported
	}
	next := *was
	next.Span, next.SpanEpoch = reported.Span, reported.SpanEpoch
	return &next
}

// Follow computes the catalogue update for a descriptor that a range's leader reported (R1). It
// returns the records to delete and the records that replace them. The new records have higher
// epochs and cover exactly the same keys as the old records, so every key always belongs to one
// range. Covering those keys may take descriptors from several leaders, for example after a split.
// Follow returns nothing until all of them have been reported.
func (v *View) Follow(reported *base.RangeDescriptor) (old, now []*base.RangeDescriptor) {
	old = v.Catalogue.Over(reported.Span)
	if len(old) == 0 {
		return nil, nil
	}
	for at := old[0].Span.Start; ; {
		end := old[len(old)-1].Span.End
		if bytes.Equal(at, end) {
			return old, now
		}
		if bytes.Compare(at, end) > 0 { // ranges were merged
			more := v.Catalogue.Over(base.Span{Start: end, End: at})
			if len(more) == 0 {
				return nil, nil
			}
			old = append(old, more...)
			continue
		}
		next := v.reportedAt(at)
		if next == nil || slices.ContainsFunc(v.Catalogue.Over(next.Span), func(was *base.RangeDescriptor) bool {
			return !Newer(next, was)
		}) {
			return nil, nil
		}
		now = append(now, follow(next, v.Catalogue.Range(next.Range)))
		at = next.Span.End
	}
}

// reportedAt returns the newest reported descriptor whose span begins at start, or nil.
func (v *View) reportedAt(start []byte) (newest *base.RangeDescriptor) {
	for _, d := range v.Reported {
		if bytes.Equal(d.Span.Start, start) && (newest == nil || d.SpanEpoch > newest.SpanEpoch) {
			newest = d
		}
	}
	return newest
}
