package store

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// maxRoutes is the maximum number of range descriptors that one error carries as routing hints. If
// a request touches more ranges, the caller gets the remaining descriptors from later errors or
// from the catalogue.
const maxRoutes = 16

// redirect adds routing hints to a routing error (R5). It returns other errors unchanged. The hints
// are range descriptors: one for the target range, and one for each local range that overlaps the
// given spans.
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
		if f.Leader == 0 && !s.Silent(k.leader) {
			f.Leader = k.leader
		}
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

// known returns this node's routing information for at most maxRoutes ranges. It lists range r
// first, and then the other ranges that overlap the given spans. It includes a range only if this
// node has a replica of it, or a split is about to create one.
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
