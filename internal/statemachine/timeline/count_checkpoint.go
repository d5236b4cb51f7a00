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

// A count checkpoint is a stored prefix sum: the number and size of all events at or before a
// position. The sum includes the events that retention has since deleted. To count the events up to
// a position, it is enough to scan from the nearest earlier checkpoint.
//
// Checkpoints stay valid because they cover only due events, which never change until retention
// deletes them. The retention floor (the position up to which events are deleted) serves as the
// first checkpoint.

// checkpointEvery is the number of new events after which a partition writes a count checkpoint. A
// checkpoint covers only due events, and each one can advance by up to 2*checkpointEvery of them.
// If many events fall due long after they were published, the checkpoints fall behind. Advancing
// twice as fast as events are published lets them catch up.
var checkpointEvery uint64 = 4096 // a variable so that tests can lower it

func (p *partition) checkpointKey(pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.prefix(keys.FamilyCountCheckpoint), pos)
	return p.buf
}

// writeNextCheckpoint writes a count checkpoint if events have fallen due since the last one.
func (e *editor) writeNextCheckpoint() error {
	now, err := e.p.immutableUpTo(e.v, endOf(e.clockMS))
	if err != nil {
		return err
	}
	if _, pending, err := NextDue(e.v, e.p.id, e.clockMS); err != nil {
		return err
	} else if !pending && now == endOf(e.clockMS) {
		// all events are due, so the partition's totals in e.meta can serve as the checkpoint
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

// nextCheckpointTime returns when the background Sweep command should write the next count
// checkpoint, in Unix milliseconds. It returns 0 if no checkpoint is needed. Normally, publishes
// write the checkpoints. Sweep has to write one only if events fall due long after the last
// publish.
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

// cumulative returns the sum over the partition's current events and the events that retention has
// deleted. It does not count events that were removed by a cancel, a reschedule or a replacement.
func (s *Stats) cumulative() Sum {
	total := s.Gone
	total.add(s.Sum)
	return total
}

// sumOf returns the Sum and the encoded value of the event at the iterator's current position.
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

// checkpointBefore returns the position and totals of the last count checkpoint at or before pos.
// If there is none, it returns the position up to which retention has deleted events (meta.Floor),
// and the totals of those events (meta.Gone).
func (p *partition) checkpointBefore(
	r storage.Reader, meta *Stats, pos base.Position,
) (at base.Position, total Sum, err error) {
	at, total = meta.Floor, meta.Gone
	if pos.Compare(at) <= 0 {
		return at, total, nil
	}
	prefix := bytes.Clone(p.prefix(keys.FamilyCountCheckpoint))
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

// readCheckpoint decodes the count checkpoint at the iterator's current key. prefix is the number
// of key bytes that precede the position.
func (p *partition) readCheckpoint(it storage.Iterator, prefix int) (at base.Position, total Sum, err error) {
	at, rest, err := keys.DecodePosition(it.Key()[prefix:])
	if err != nil || len(rest) > 0 {
		return at, total, fault.New(fault.Corrupt, "key %x of partition %v is not a valid count checkpoint key",
			it.Key(), p.id)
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
	d.Format(checkpointFormat, "a count checkpoint")
	s := readSum(&d)
	if err := d.End("a count checkpoint"); err != nil {
		return Sum{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return s, nil
}
