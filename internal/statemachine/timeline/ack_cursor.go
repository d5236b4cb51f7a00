package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// walk advances the group's cursor as far as possible. It then applies the remaining acks and
// failures, which are for events above the new cursor.
func (s *settler) walk() (err error) {
	from := s.g.Cursor
	end := endOf(s.clockMS)
	s.events, err = s.p.events(s.v, from, end)
	if err != nil {
		return err
	}
	defer closeInto(&err, s.events)
	if err := s.openMarks(end); err != nil {
		return err
	}
	defer closeInto(&err, s.marks)
	if err := s.advance(); err != nil {
		return err
	}
	return s.markRest()
}

// advance moves the group's cursor up to the first event that the group has not finished. It
// deletes the stored out-of-order acks that the cursor passes. On the way, it applies this
// command's acks and failures, so that those acks never have to be stored.
func (s *settler) advance() error {
	for cancelled := 0; s.events.ok && cancelled < maxSkipped; s.events.next() {
		s.finishMissing(s.events.at)
		if err := s.skipRun(); err != nil {
			return err
		}
		pos := s.events.at
		settled, err := s.unmark(pos)
		if err != nil {
			return err
		}
		settled, err = s.settleAt(pos, settled)
		if err != nil {
			return err
		}
		if !settled {
			skip, err := s.events.withdrawn()
			if err != nil {
				return err
			}
			if !skip {
				return nil
			}
			cancelled++
		}
		s.g.Cursor = pos
	}
	return s.events.err
}

// maxSkipped is the maximum number of cancelled events that one command moves a cursor past. Acked
// events need no such limit, because the size of the command and Policy.Window already limit their
// number.
const maxSkipped = 10_000

// withdrawn reports whether the iterator's current event must be skipped, because it was cancelled
// or its guard was false. A guard is an event's condition on keys. Groups do not receive such an
// event, and their cursors move past it without an ack.
func (w *positions) withdrawn() (bool, error) {
	value, err := w.value()
	if err != nil {
		return false, err
	}
	flags, err := eventFlags(w.at, value)
	return flags.Withdrawn(), err
}

// skipWithdrawn advances a group's cursor past withdrawn events, and returns the group's updated
// record. An event is withdrawn if it was cancelled or if its guard (a condition on keys) was
// false. Consumers never ack such events, so the cursor would otherwise stop at them. One call
// skips at most maxSkipped events.
func (p *partition) skipWithdrawn(env Env, g *Group) (Group, error) {
	s := newSettler(env, p, g)
	err := s.walk()
	return s.g, err
}

// finishMissing sets the outcome to NotFound for all pending acks and failures before pos. Their
// events do not exist: the scan has passed their positions without finding them.
func (s *settler) finishMissing(pos base.Position) {
	for len(s.pending) > 0 && s.pending[0].pos.Compare(pos) < 0 {
		s.finishFirst(NotFound)
	}
}

// Passed reports whether a group's cursor has passed an event, or may do so. The group has then
// finished with the event, unless it is in the retry list.
func Passed(r storage.Reader, id base.PartitionID, g *Group, pos base.Position) (bool, error) {
	if passed := pos.Compare(g.Cursor) <= 0; passed || g.Acked == 0 {
		return passed, nil
	}
	_, marked, err := r.Get(newPartition(id).ackedKey(g.Group, pos))
	return marked, err
}
