package allocator

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Newer reports whether the descriptor `is` supersedes the descriptor `was`. A range's leader
// reported `is`, and `was` comes from the catalogue. `was` may belong to another range that held
// the same keys. For a chain, Newer ignores the configuration epoch, because the catalogue is
// authoritative for chain membership.
func Newer(is, was *base.RangeDescriptor) bool {
	if is.SpanEpoch != was.SpanEpoch {
		return is.SpanEpoch > was.SpanEpoch
	}
	return is.Range == was.Range && is.ConfigEpoch > was.ConfigEpoch && is.Protocol != base.ProtocolChain
}

// follow returns the record to write to the catalogue after a range's leader has reported a
// descriptor. The argument `was` is the range's current record, or nil if there is none. For a
// chain, follow keeps the member list from `was`, because the reported list may be out of date.
func follow(reported, was *base.RangeDescriptor) *base.RangeDescriptor {
	if reported.Protocol != base.ProtocolChain || was == nil {
		return reported
	}
	next := *was
	next.Span = reported.Span
	next.SpanEpoch = reported.SpanEpoch
	return &next
}

// Follow computes how the catalogue must change after a range's leader has reported a descriptor
// (R1). It returns the records to delete and the records to write.
//
// The new records have higher epochs. Together they hold exactly the same keys as the old records,
// so every key always belongs to one range. After a split, for example, this requires descriptors
// from several leaders. Follow returns nothing until all those leaders have reported.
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
		if bytes.Compare(at, end) > 0 { // the reported spans end later than the old ones, so ranges were merged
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

// reportedAt searches the reported descriptors for those whose span begins at the key `start`. It
// returns the newest one, or nil if there is none.
func (v *View) reportedAt(start []byte) (newest *base.RangeDescriptor) {
	for _, d := range v.Reported {
		if bytes.Equal(d.Span.Start, start) && (newest == nil || d.SpanEpoch > newest.SpanEpoch) {
			newest = d
		}
	}
	return newest
}
