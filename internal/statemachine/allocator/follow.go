package allocator

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// Newer says whether a range's orderer has told a later state of it than the catalogue has, in
// which a record may be that of another range with the same keys. The members of a chain follow the
// catalogue instead.
func Newer(is, was *base.RangeDescriptor) bool {
	return is.SpanEpoch > was.SpanEpoch ||
		is.Range == was.Range && is.SpanEpoch == was.SpanEpoch && is.ConfigEpoch > was.ConfigEpoch &&
			is.Protocol != base.ProtocolChain
}

// follow returns the record that follows what an orderer told. was is the range's record so far;
// nil if it has none. A chain keeps the members that placement chose last, because its replicas may
// not know them yet.
func follow(reported, was *base.RangeDescriptor) *base.RangeDescriptor {
	if reported.Protocol != base.ProtocolChain || was == nil {
		return reported
	}
	next := *was
	next.Span, next.SpanEpoch = reported.Span, reported.SpanEpoch
	return &next
}

// Follow returns a change of the catalogue that follows what orderers told (R1): the records that
// end, and those that replace them. These cover exactly the same keys, each with higher epochs, so
// that every key always has one range. While the word of an orderer is missing, Follow returns
// nothing.
func (v *View) Follow(reported *base.RangeDescriptor) (old, now []*base.RangeDescriptor) {
	old = v.Catalogue.Over(reported.Span)
	if len(old) == 0 {
		return nil, nil
	}
	if plant.On(plant.CatalogueHole) {
		return old, []*base.RangeDescriptor{reported}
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

// reportedAt returns the newest range that starts at a key, as orderers told.
func (v *View) reportedAt(start []byte) (newest *base.RangeDescriptor) {
	for _, d := range v.Told {
		if bytes.Equal(d.Span.Start, start) && (newest == nil || d.SpanEpoch > newest.SpanEpoch) {
			newest = d
		}
	}
	return newest
}
