package store

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// maxRoutes is how many ranges an error names at most. A caller that asked for keys of more ranges
// learns the others from later errors or from the catalogue.
const maxRoutes = 16

// redirect completes an error that sends its caller elsewhere with the ranges that this node knows:
// the asked one, and those here that hold any of the asked keys (R5).
func (s *Store) redirect(err error, target base.RangeID, spans ...base.Span) error {
	switch fault.KindOf(err) {
	case fault.NotLeader, fault.RangeNotFound, fault.WrongRange:
	default:
		return err
	}
	known := s.spans.known(target, spans)
	if len(known) == 0 {
		return err
	}
	f := *fault.As(err) // others may hold the same error
	f.Routes = make([]base.RangeDescriptor, len(known))
	for i, k := range known {
		f.Routes[i] = *k.RangeDescriptor
		f.Leader = cmp.Or(f.Leader, k.leader)
	}
	slices.SortStableFunc(f.Routes, func(a, b base.RangeDescriptor) int {
		return cmp.Or(cmp.Compare(b.SpanEpoch, a.SpanEpoch), cmp.Compare(a.Range, b.Range))
	})
	return &f
}

// route is a range that this node knows.
type route struct {
	*base.RangeDescriptor
	leader base.NodeID // 0: unknown
}

// known returns a range, and then others that own a key in the spans, up to maxRoutes. Each has a
// replica here, or gets one in a moment.
func (t *spanTable) known(r base.RangeID, spans []base.Span) []route {
	t.mu.RLock()
	defer t.mu.RUnlock()
	var list []route
	add := func(d *base.RangeDescriptor, leader base.NodeID) {
		if len(list) < maxRoutes && !slices.ContainsFunc(list, func(k route) bool { return k.Range == d.Range }) {
			list = append(list, route{d, leader})
		}
	}
	if rep := t.ranges[r]; rep != nil {
		add(rep.Visible().Descriptor, rep.Visible().Leader)
	}
	for _, s := range spans {
		for _, rep := range t.over(s) {
			add(rep.Visible().Descriptor, rep.Visible().Leader)
		}
		for _, c := range t.claims {
			if c.begins != nil && c.begins.Span.Overlaps(s) {
				add(c.begins, 0)
			}
		}
	}
	return list
}
