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

// A count checkpoint is a stored prefix sum. It holds the number and total size of all events up to
// a position, including events that retention has since deleted. To count the events up to any
// position, start from the nearest earlier checkpoint and scan only the rest.
//
// Checkpoints stay valid because they count only due events, which never change until retention
// deletes them. The position up to which retention has deleted events serves as the first
// checkpoint.

// checkpointEvery is how many events are published to a partition between two count checkpoints.
//
// Checkpoints count only due events, so they fall behind if many events fall due long after they
// were published. To catch up, each checkpoint can advance by up to 2*checkpointEvery events.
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
	_, pending, err := NextDue(e.v, e.p.id, e.clockMS)
	if err != nil {
		return err
	}
	if !pending && now == endOf(e.clockMS) {
		// All events are due, so the partition's totals in e.meta can serve as the checkpoint.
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
	if err := w.Close(); err != nil {
		return err
	}
	if last == from {
		return nil
	}
	return e.setCheckpoint(last, total)
}

// nextCheckpointTime returns when the background Sweep command should write the next count
// checkpoint, in Unix milliseconds. It returns 0 if no checkpoint is needed.
//
// Checkpoints are normally written while events are published. Sweep has to write one only if
// events fall due long after the last publish.
func (p *partition) nextCheckpointTime(r storage.Reader, meta *Stats, clockMS int64) (atMS int64, err error) {
	if meta.Events < 2*checkpointEvery {
		return 0, nil
	}
	last, total, err := p.checkpointBefore(r, meta, endOf(clockMS))
	if err != nil {
		return 0, err
	}
	if meta.cumulative().Events-total.Events < 2*checkpointEvery {
		return 0, nil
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

// cumulative returns the totals of the partition's current events plus the events that retention
// has deleted. Events that were removed by cancelling, rescheduling or replacing them are not
// counted.
func (s *Stats) cumulative() Sum {
	total := s.Gone
	total.add(s.Sum)
	return total
}

// sumOf reads the event that the iterator points to. It returns a Sum that counts only this event,
// and the event's encoded value.
func (e *editor) sumOf(w *positions) (one Sum, value []byte, err error) {
	value, err = w.value()
	if err != nil {
		return one, nil, err
	}
	one = Sum{Events: 1, Bytes: uint64(len(value))}
	found, err := indexed(e.policy, w.at, value)
	if err != nil {
		return one, nil, err
	}
	if found {
		one.Indexed = 1
	}
	return one, value, nil
}

func (e *editor) setCheckpoint(at base.Position, total Sum) error {
	e.value = appendCheckpoint(e.value[:0], total)
	return e.v.Set(e.p.checkpointKey(at), e.value)
}

// checkpointBefore finds the last count checkpoint at or before pos, and returns its position and
// totals.
//
// If there is no such checkpoint, the events that retention has deleted serve as one. The position
// is then meta.Floor, and the totals are meta.Gone.
func (p *partition) checkpointBefore(
	r storage.Reader, meta *Stats, pos base.Position,
) (at base.Position, total Sum, err error) {
	at = meta.Floor
	total = meta.Gone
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

// readCheckpoint decodes the count checkpoint that the iterator points to. The checkpoint's
// position is encoded in the key, starting at the byte offset `prefix`.
func (p *partition) readCheckpoint(it storage.Iterator, prefix int) (at base.Position, total Sum, err error) {
	at, valid := decodeFinalPosition(it.Key()[prefix:])
	if !valid {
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
