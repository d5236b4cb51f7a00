package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A milestone says how many events ever stood at or before a position below the clock, where
// nothing changes any more but that retention deletes the oldest. So the events up to a position
// can be counted from the last milestone before it. The floor of a partition is like a milestone
// that its record holds.

// checkpointEvery is after how many new events a partition gets a milestone. Each looks at up to
// twice as many events that fell due, so that a partition catches up whose events were all
// published long before.
var checkpointEvery uint64 = 4096 // tests lower it

func (p *partition) checkpointKey(pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.prefix(keys.FamilyMilestone), pos)
	return p.buf
}

// writeNextCheckpoint writes the next milestone, if events fell due since the last one.
func (e *editor) writeNextCheckpoint() error {
	now, err := e.p.immutableUpTo(e.v, endOf(e.clockMS))
	if err != nil {
		return err
	}
	if _, pending, err := NextDue(e.v, e.p.id, e.clockMS); err != nil {
		return err
	} else if !pending && now == endOf(e.clockMS) { // then all events stand up to here, and later ones will not
		return e.setCheckpoint(base.Position{DueMS: e.clockMS, Seq: e.meta.NextSeq - 1}, e.meta.cumulative())
	}
	from, total, err := e.p.checkpointBefore(e.v, &e.meta, now)
	if err != nil {
		return err
	}
	w, err := e.p.events(e.v, from, now)
	if err != nil {
		return err
	}
	last := from
	for n := 0; w.ok && n < 2*int(checkpointEvery); n++ {
		one, _, err := e.sumOf(w)
		if err != nil {
			_ = w.Close()
			return err
		}
		total.add(one)
		last = w.at
		w.next()
	}
	if err := w.Close(); err != nil || last == from {
		return err
	}
	return e.setCheckpoint(last, total)
}

// nextCheckpointTime returns when a sweep should write a milestone, for events that fall due long after
// the last publish; 0: never.
func (p *partition) nextCheckpointTime(r storage.Reader, meta *Stats, clockMS int64) (atMS int64, err error) {
	if meta.Events < 2*checkpointEvery {
		return 0, nil
	}
	last, total, err := p.checkpointBefore(r, meta, endOf(clockMS))
	if err != nil || meta.cumulative().Events-total.Events < 2*checkpointEvery {
		return 0, err
	}
	w, err := p.events(r, last, endOf(math.MaxInt64))
	if err != nil {
		return 0, err
	}
	if w.ok {
		atMS = w.at.DueMS + minuteMS
	}
	return atMS, w.Close()
}

// cumulative returns the sum of all events that the partition has and had, but for those that were taken
// back.
func (s *Stats) cumulative() Sum {
	total := s.Gone
	total.add(s.Sum)
	return total
}

// sumOf returns the sum of the event that a walk stands on, and its value.
func (e *editor) sumOf(w *positions) (one Sum, value []byte, err error) {
	if value, err = w.value(); err != nil {
		return one, nil, err
	}
	one = Sum{Events: 1, Bytes: uint64(len(value))}
	found, err := indexed(e.policy, w.at, value)
	if found {
		one.Indexed = 1
	}
	return one, value, err
}

func (e *editor) setCheckpoint(at base.Position, total Sum) error {
	e.value = appendCheckpoint(e.value[:0], total)
	return e.v.Set(e.p.checkpointKey(at), e.value)
}

// checkpointBefore returns the last milestone at or before a position, or the floor if there is
// none.
func (p *partition) checkpointBefore(
	r storage.Reader, meta *Stats, pos base.Position,
) (at base.Position, total Sum, err error) {
	at, total = meta.Floor, meta.Gone
	if pos.Compare(at) <= 0 {
		return at, total, nil
	}
	prefix := bytes.Clone(p.prefix(keys.FamilyMilestone))
	it, err := r.NewIter(prefix, append(p.checkpointKey(pos), 0))
	if err != nil {
		return at, total, err
	}
	defer closeInto(&err, it)
	if !it.Last() {
		return at, total, it.Error()
	}
	return p.readCheckpoint(it, len(prefix))
}

// readCheckpoint reads the milestone that an iterator stands on. prefix is the length of its key
// before the position.
func (p *partition) readCheckpoint(it storage.Iterator, prefix int) (at base.Position, total Sum, err error) {
	at, rest, err := keys.DecodePosition(it.Key()[prefix:])
	if err != nil || len(rest) > 0 {
		return at, total, fault.New(fault.Corrupt, "key %x of partition %v holds no milestone", it.Key(), p.id)
	}
	value, err := it.Value()
	if err != nil {
		return at, total, err
	}
	total, err = decodeCheckpoint(p.id, value)
	return at, total, err
}

func appendCheckpoint(b []byte, s Sum) []byte { return appendSum(append(b, checkpointFormat), s) }

func decodeCheckpoint(p base.PartitionID, value []byte) (Sum, error) {
	d := codec.NewReader(value)
	d.Format(checkpointFormat, "a milestone")
	s := readSum(&d)
	if err := d.End("a milestone"); err != nil {
		return Sum{}, decodeError(err, "partition %v", p)
	}
	return s, nil
}
