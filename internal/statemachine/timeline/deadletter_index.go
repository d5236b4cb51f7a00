package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A dead letter has a copy of its event, and outlives it. So a cancel has to reach the copy: what
// retention deletes cannot say later that it was cancelled. Each group has an index from events to
// the numbers of their letters, beside the letters themselves. It finds an event by its sequence
// and, if the event has moved, by its first one too, which a handle names.

// byEvent stands behind the group id in the keys of the index. Letters have the length of their
// number there.
const byEvent = 0xff

func (p *partition) copiesKey(g base.GroupID, seq uint64) []byte {
	p.buf = keys.AppendOrdered(append(p.groupPrefix(keys.FamilyDead, g), byEvent), seq)
	return p.buf
}

// copies returns the numbers of a group's dead letters with an event.
func (p *partition) copies(r storage.Reader, g base.GroupID, seq uint64) ([]uint64, error) {
	value, ok, err := r.Get(p.copiesKey(g, seq))
	if !ok || err != nil {
		return nil, err
	}
	return decodeCopies(p.id, value)
}

func decodeCopies(p base.PartitionID, value []byte) ([]uint64, error) {
	d := codec.NewReader(value)
	d.Format(copiesFormat, "the dead letters of an event")
	numbers := codec.List(&d, 1, func(r *codec.Reader, n *uint64) { *n = r.Uvarint() })
	if err := d.End("the dead letters of an event"); err != nil {
		return nil, decodeError(err, "partition %v", p)
	}
	return numbers, nil
}

// indexCopy notes in the index that a letter has a copy of an event, or no longer.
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

// sequences returns the numbers by which a position or a handle names the event.
func (e *Event) sequences() []uint64 {
	if e.Handle == e.Position {
		return []uint64{e.Position.Seq}
	}
	return []uint64{e.Position.Seq, e.Handle.Seq}
}

// copyOf returns where the event with a position or handle stood of which a group has a copy that
// it may still get.
func (p *partition) copyOf(r storage.Reader, g *Group, pos base.Position) (at base.Position, ok bool, err error) {
	if g.Retrying > 0 {
		if _, ok, err = p.readRetry(r, g.Group, pos); ok || err != nil {
			return pos, ok, err
		}
	}
	err = p.eachCopy(r, g, pos, func(d *DeadLetter) error { at, ok = d.Event.Position, true; return nil })
	return at, ok, err
}

// eachCopy calls fn with each dead letter of a group that has a copy of an event which was not
// cancelled.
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

// cancelCopies marks the copies that a group's dead letters have of an event. The letters stay, and
// keep their size.
func (p *partition) cancelCopies(v storage.View, g *Group, pos base.Position) error {
	if plant.On(plant.CopiesUncancelled) {
		return nil
	}
	return p.eachCopy(v, g, pos, func(d *DeadLetter) error {
		d.Event.Flags |= FlagCancelled
		return v.Set(p.deadKey(g.Group, d.Number), appendDead(nil, d, d.Event.Position, appendEvent(nil, &d.Event)))
	})
}

// IndexDeadLetters makes the index for the dead letters of a span of partitions. Ranges below
// feature level 3 have none.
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
