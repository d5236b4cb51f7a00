package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// noMarks is an exhausted iterator. All settlers can share it, because no method changes it.
var noMarks = &positions{}

// openMarks points s.marks at the out-of-order acks between the cursor and upTo. The caller must
// close it.
func (s *settler) openMarks(upTo base.Position) (err error) {
	if s.g.Acked == 0 {
		s.marks = noMarks
		return nil
	}
	s.marks, err = s.p.acked(s.v, s.g.Group, s.g.Cursor, upTo)
	return err
}

// markRest applies the acks and failures for events that the group's cursor could not reach, in
// position order. If the group is finished with such an event, markRest stores an out-of-order ack
// for it. Policy.Window limits the number of out-of-order acks, but does not reject acks that a
// prewrite has already validated.
func (s *settler) markRest() error {
	for len(s.pending) > 0 {
		pos := s.pending[0].pos
		s.events.seek(pos)
		if s.events.err != nil {
			return s.events.err
		}
		if !s.events.ok || s.events.at != pos {
			s.finishFirst(NotFound)
			continue
		}
		before, err := s.marked(pos)
		if err != nil {
			return err
		}
		if !before && s.g.Acked >= s.g.Policy.Window && !s.prevalidated {
			s.finishFirst(Full)
			continue
		}
		settled, err := s.settleAt(pos, before)
		if err != nil {
			return err
		}
		if before || !settled {
			continue
		}
		if err := s.v.Set(s.p.ackedKey(s.g.Group, pos), nil); err != nil {
			return err
		}
		s.g.Acked++
	}
	return nil
}

// marked reports whether the event at pos had already been acked out of order before this command.
func (s *settler) marked(pos base.Position) (bool, error) {
	s.marks.seek(pos)
	return s.marks.ok && s.marks.at == pos, s.marks.err
}

// unmark deletes the stored out-of-order acks up to and including pos. It reports whether one of
// them was for the event at pos. If so, the cursor can move past that event.
func (s *settler) unmark(pos base.Position) (found bool, err error) {
	for ; s.marks.ok && s.marks.at.Compare(pos) <= 0; s.marks.next() {
		if s.g.Acked == 0 {
			return false, fault.New(fault.Corrupt,
				"group %d in partition %v has more stored out-of-order acks than the group's record counts",
				s.g.Group, s.p.id)
		}
		if err := s.v.Delete(s.p.ackedKey(s.g.Group, s.marks.at)); err != nil {
			return false, err
		}
		s.g.Acked--
		found = s.marks.at == pos
	}
	return found, s.marks.err
}

// AckedAbove passes fn the positions in (from, to] that the group has acked out of order. An ack is
// out of order if its event lies beyond the group's cursor. The positions come in ascending order,
// and the scan stops when fn returns false.
func AckedAbove(
	r storage.Reader, p base.PartitionID, g base.GroupID, from, to base.Position,
	fn func(base.Position) bool,
) (err error) {
	w, err := newPartition(p).acked(r, g, from, to)
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok; w.next() {
		if !fn(w.at) {
			return nil
		}
	}
	return nil
}
