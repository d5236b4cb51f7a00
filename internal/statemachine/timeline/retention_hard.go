package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// overtake moves a group's cursor forward to at least the position `to`. Hard retention needs this,
// because it deletes events even if a group has not finished with them. The group loses those
// events, except for events that were copied into its retry list.
func (s *sweeper) overtake(g *Group, to base.Position) error {
	t := newSettler(s.Env, s.p, g)
	if g.Retrying > 0 {
		if err := t.dropRetries(s.meta.Floor, to); err != nil {
			return err
		}
	}
	if g.Cursor.Compare(to) < 0 {
		if err := t.skip(to); err != nil {
			return err
		}
		if err := t.walk(); err != nil {
			return err
		}
	}
	if t.g == *g {
		return nil
	}
	s.result.Dropped += t.g.Dropped - g.Dropped
	s.result.Overtaken = append(s.result.Overtaken, g.Group)
	*g = t.g
	return s.p.writeGroup(s.v, g)
}

// dropRetries deletes the group's retry entries with positions in (after, upTo], and counts their
// events as dropped.
func (s *settler) dropRetries(after, upTo base.Position) error {
	w, err := newPositions(s.v, s.p.id, s.p.groupPrefix(keys.FamilyRetry, s.g.Group), after, upTo)
	if err != nil {
		return err
	}
	for ; w.ok; w.next() {
		if err := s.removeRetry(w.at); err != nil {
			_ = w.Close()
			return err
		}
		s.g.Dropped++
	}
	return w.Close()
}

// skip moves the group's cursor to the position `to`, even past events that the group has not
// finished with. It counts those events in Group.Dropped.
func (s *settler) skip(to base.Position) (err error) {
	s.events, err = s.p.events(s.v, s.g.Cursor, to)
	if err != nil {
		return err
	}
	defer closeInto(&err, s.events)
	if err := s.openMarks(to); err != nil {
		return err
	}
	defer closeInto(&err, s.marks)
	for ; s.events.ok; s.events.next() {
		settled, err := s.unmark(s.events.at)
		if err != nil {
			return err
		}
		if settled {
			continue
		}
		withdrawn, err := s.events.withdrawn()
		if err != nil {
			return err
		}
		if !withdrawn {
			s.g.Dropped++
		}
	}
	s.g.Cursor = to
	return s.events.err
}
