package store

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// maxRoutes is the maximum number of range descriptors attached to an error. A caller whose keys
// span more ranges learns the others from later errors or from the catalogue.
const maxRoutes = 16

// redirect attaches routing hints to a routing error (R5), and returns other errors unchanged. The
// hints are the descriptors of the target range and of the local ranges that overlap the given
// spans.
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
	f := *fault.As(err) // copy, because the error may be shared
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

// route is the descriptor and leader of a range, as known to this node.
type route struct {
	*base.RangeDescriptor
	leader base.NodeID // 0 if unknown
}

// known returns the routing information that this node has about up to maxRoutes ranges. Range r
// comes first, followed by the other ranges that overlap the given spans. A range is included only
// if it has a replica on this node, or is about to get one from a split.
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
