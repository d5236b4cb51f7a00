package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A dead letter contains a copy of its event, and can outlive the original event. Cancelling an
// event must therefore mark the copy as cancelled too. Otherwise no record of the cancellation
// would remain after retention has deleted the original.
//
// To find the copies without a scan, each group has an index that maps an event's sequence number
// to the numbers of the dead letters that contain the event. The index is stored under the same key
// prefix as the dead letters. Rescheduling an event gives it a new sequence number, so a
// rescheduled event is indexed under both its current and its original sequence number.

// byEvent is a marker byte in the keys of the dead letter index, where it follows the group ID. The
// key of a dead letter has the length of the encoded dead letter number in that place. That length
// is never 0xff, so the two kinds of key cannot collide.
const byEvent = 0xff

func (p *partition) copiesKey(g base.GroupID, seq uint64) []byte {
	p.buf = keys.AppendOrdered(append(p.groupPrefix(keys.FamilyDead, g), byEvent), seq)
	return p.buf
}

// copies looks up the group's dead letters that contain a copy of the event with the sequence
// number seq. It returns their dead letter numbers.
func (p *partition) copies(r storage.Reader, g base.GroupID, seq uint64) ([]uint64, error) {
	value, ok, err := r.Get(p.copiesKey(g, seq))
	if !ok || err != nil {
		return nil, err
	}
	return decodeCopies(p.id, value)
}

func decodeCopies(p base.PartitionID, value []byte) ([]uint64, error) {
	d := codec.NewReader(value)
	d.Format(copiesFormat, "an entry of the dead letter index")
	numbers := codec.List(&d, 1, func(r *codec.Reader, n *uint64) { *n = r.Uvarint() })
	if err := d.End("an entry of the dead letter index"); err != nil {
		return nil, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return numbers, nil
}

// indexCopy adds a dead letter to the index that maps events to their dead letters. If the last
// argument is false, it removes the dead letter from that index instead.
func (p *partition) indexCopy(v storage.View, g base.GroupID, number uint64, e *Event, there bool) error {
	for _, seq := range e.sequences() {
		numbers, err := p.copies(v, g, seq)
		if err != nil {
			return err
		}
		numbers = slices.DeleteFunc(numbers, func(n uint64) bool { return n == number })
		if there {
			numbers = append(numbers, number)
		}
		if len(numbers) == 0 {
			err = v.Delete(p.copiesKey(g, seq))
		} else {
			err = v.Set(p.copiesKey(g, seq), appendCopies(nil, numbers))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func appendCopies(b []byte, numbers []uint64) []byte {
	return codec.AppendNumbers(codec.AppendNumbers(append(b, copiesFormat), uint64(len(numbers))), numbers...)
}

// sequences returns the sequence numbers that identify the event: its current number and, if the
// event has been rescheduled, its original number.
func (e *Event) sequences() []uint64 {
	if e.Handle == e.Position {
		return []uint64{e.Position.Seq}
	}
	return []uint64{e.Position.Seq, e.Handle.Seq}
}

// copyOf checks whether the group has a deliverable copy of an event in its retry list or
// dead-letter queue. The argument pos is either the event's current position or its handle (its
// original position). If there is a copy, copyOf returns the event's position.
func (p *partition) copyOf(r storage.Reader, g *Group, pos base.Position) (at base.Position, ok bool, err error) {
	if g.Retrying > 0 {
		if _, ok, err = p.readRetry(r, g.Group, pos); ok || err != nil {
			return pos, ok, err
		}
	}
	err = p.eachCopy(r, g, pos, func(d *DeadLetter) error { at, ok = d.Event.Position, true; return nil })
	return at, ok, err
}

// eachCopy calls fn for each of the group's dead letters that contains a given event. pos is the
// event's current or original position. Dead letters whose event is already cancelled are skipped.
func (p *partition) eachCopy(r storage.Reader, g *Group, pos base.Position, fn func(*DeadLetter) error) error {
	if g.Dead == 0 {
		return nil
	}
	numbers, err := p.copies(r, g.Group, pos.Seq)
	for i := 0; i < len(numbers) && err == nil; i++ {
		var d DeadLetter
		var ok bool
		d, ok, err = ReadDead(r, p.id, g.Group, numbers[i])
		if e := &d.Event; ok && (e.Position == pos || e.Handle == pos) && !e.Flags.Withdrawn() {
			err = fn(&d)
		}
	}
	return err
}

// cancelCopies sets FlagCancelled on the copies of an event in the group's dead letters. The dead
// letters remain, and their encoded size does not change.
func (p *partition) cancelCopies(v storage.View, g *Group, pos base.Position) error {
	return p.eachCopy(v, g, pos, func(d *DeadLetter) error {
		d.Event.Flags |= FlagCancelled
		return v.Set(p.deadKey(g.Group, d.Number), appendDead(nil, d, d.Event.Position, appendEvent(nil, &d.Event)))
	})
}

// IndexDeadLetters builds the dead letter index for the partitions in span. It runs when a range is
// raised to feature level 3; ranges below that level have no index.
func IndexDeadLetters(v storage.View, span base.Span) error {
	return fatal(partitions(v, span, func(id base.PartitionID) error {
		p := newPartition(id)
		return p.groups(v, func(g Group) error {
			return p.scanDeadLetters(v, g.Group, 0, func(number uint64, value []byte) (bool, error) {
				d, err := decodeDead(id, number, bytes.Clone(value))
				if err == nil {
					err = p.indexCopy(v, g.Group, number, &d.Event, true)
				}
				if err != nil {
					return false, err
				}
				e, here, err := ReadEvent(v, id, d.Event.Position)
				if here && e.Flags.Withdrawn() {
					err = p.cancelCopies(v, &g, e.Position)
				}
				return true, err
			})
		})
	}))
}
