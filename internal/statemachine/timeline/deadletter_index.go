package timeline

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A dead letter contains a copy of its event, and can outlive the original. Cancelling an event
// must therefore mark the copy as cancelled too. Otherwise the cancellation would be forgotten once
// retention deleted the original.
//
// Each group has an index for finding these copies without a scan. The index maps an event's
// sequence number to the numbers of its dead letters. It is stored under the same key prefix as the
// dead letters. A rescheduled event has a new sequence number, so it is indexed under both its
// current number and its original one.

// byEvent distinguishes the keys of the dead letter index from the keys of the dead letters
// themselves. In an index key, it is the byte after the group ID. In a dead letter's key, that byte
// is the length of an encoded number, which is never 0xff.
const byEvent = 0xff

func (p *partition) copiesKey(g base.GroupID, seq uint64) []byte {
	p.buf = keys.AppendOrdered(append(p.groupPrefix(keys.FamilyDead, g), byEvent), seq)
	return p.buf
}

// copies returns the numbers of the dead letters in group g that hold a copy of one event. The
// event is identified by its sequence number, seq.
func (p *partition) copies(r storage.Reader, g base.GroupID, seq uint64) ([]uint64, error) {
	value, ok, err := r.Get(p.copiesKey(g, seq))
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, nil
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

// indexCopy updates the index that maps each event to its dead letters. It adds the dead letter
// with the given number if `there` is true, and removes it otherwise.
func (p *partition) indexCopy(v storage.View, g base.GroupID, number uint64, e *Event, there bool) error {
	if !there && e.MessageID != "" {
		name := jobName{id: e.MessageID, key: KeyDigest(e.OrderingKey)}
		for _, hash := range name.hashes() {
			if err := v.Delete(p.deadIDKey(g, hash, number)); err != nil {
				return err
			}
		}
	}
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

// copyOf checks whether an event is in the group's retry list or dead-letter queue, and could still
// be delivered from there. `pos` is the event's current or original position. If the event is
// found, copyOf returns its position and true.
func (p *partition) copyOf(r storage.Reader, g *Group, pos base.Position) (at base.Position, ok bool, err error) {
	if g.Retrying > 0 {
		_, listed, err := p.readRetry(r, g.Group, pos)
		if err != nil {
			return at, false, err
		}
		if listed {
			return pos, true, nil
		}
	}
	err = p.eachCopy(r, g, pos, func(d *DeadLetter) error {
		at = d.Event.Position
		ok = true
		return nil
	})
	return at, ok, err
}

// eachCopy passes each dead letter of group g that contains a given event to the callback fn. `pos`
// is the event's current or original position. It skips dead letters whose event is already
// cancelled.
func (p *partition) eachCopy(r storage.Reader, g *Group, pos base.Position, fn func(*DeadLetter) error) error {
	if g.Dead == 0 {
		return nil
	}
	numbers, err := p.copies(r, g.Group, pos.Seq)
	if err != nil {
		return err
	}
	for _, number := range numbers {
		d, ok, err := ReadDead(r, p.id, g.Group, number)
		if err != nil {
			return err
		}
		matches := ok && (d.Event.Position == pos || d.Event.Handle == pos)
		if !matches || d.Event.Flags.Withdrawn() {
			continue
		}
		if err := fn(&d); err != nil {
			return err
		}
	}
	return nil
}

// cancelCopies finds the group's dead letters that hold a copy of the event at pos, and sets
// FlagCancelled on each copy. It does not delete the dead letters or change their encoded size.
func (p *partition) cancelCopies(v storage.View, g *Group, pos base.Position) error {
	return p.eachCopy(v, g, pos, func(d *DeadLetter) error {
		d.Event.Flags |= FlagCancelled
		return v.Set(p.deadKey(g.Group, d.Number), appendDead(nil, d, d.Event.Position, appendEvent(nil, &d.Event)))
	})
}

// IndexDeadLetters builds the dead letter index for the partitions in span. It runs when a range is
// upgraded to feature level 3, which introduced the index.
func IndexDeadLetters(v storage.View, span base.Span) error {
	return fatal(partitions(v, span, func(id base.PartitionID) error {
		p := newPartition(id)
		return p.groups(v, func(g Group) error {
			return p.scanDeadLetters(v, g.Group, 0, func(number uint64, value []byte) (bool, error) {
				d, err := decodeDead(id, number, bytes.Clone(value))
				if err != nil {
					return false, err
				}
				if err := p.indexCopy(v, g.Group, number, &d.Event, true); err != nil {
					return false, err
				}
				e, here, err := ReadEvent(v, id, d.Event.Position)
				if err != nil {
					return false, err
				}
				if here && e.Flags.Withdrawn() {
					return true, p.cancelCopies(v, &g, e.Position)
				}
				return true, nil
			})
		})
	}))
}

// hasDeadLetter reports whether a group's dead letters include the event at pos.
func (p *partition) hasDeadLetter(r storage.Reader, g base.GroupID, pos base.Position) (found bool, err error) {
	indexed, err := p.hasLetterIndex(r, g, pos.Seq)
	if err != nil {
		return false, err
	}
	if indexed {
		letters, err := p.copies(r, g, pos.Seq)
		return len(letters) > 0, err
	}
	// A range below feature level 3 has no index.
	err = ScanDead(r, p.id, g, 0, func(d DeadLetter) bool {
		found = d.Event.Position == pos
		return !found
	})
	return found, err
}

// hasLetterIndex reports whether a group's index of dead letters has any entry. It first looks from
// a sequence number on. The entries that a purge has just deleted lie before that, and passing
// over all their tombstones for each letter would make the purge quadratic.
func (p *partition) hasLetterIndex(r storage.Reader, g base.GroupID, nearSeq uint64) (found bool, err error) {
	prefix := append(bytes.Clone(p.groupPrefix(keys.FamilyDead, g)), byEvent)
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return false, err
	}
	defer closeInto(&err, it)
	found = it.SeekGE(p.copiesKey(g, nearSeq))
	if !found && it.Error() == nil {
		found = it.First()
	}
	return found, it.Error()
}

func (p *partition) deadIDPrefix(g base.GroupID, hash uint64) []byte {
	p.buf = binary.BigEndian.AppendUint64(append(p.groupPrefix(keys.FamilyDead, g), byEvent, byID), hash)
	return p.buf
}

// deadIDKey returns the key of the empty record that finds a dead letter by the hash of its name.
func (p *partition) deadIDKey(g base.GroupID, hash, number uint64) []byte {
	return keys.AppendOrdered(p.deadIDPrefix(g, hash), number)
}

// isDeadID reports whether a key of keys.FamilyDead, without its group ID, is a deadIDKey.
func isDeadID(rest []byte) bool {
	const prefix = 2 + 8
	if len(rest) <= prefix || rest[0] != byEvent || rest[1] != byID {
		return false
	}
	_, valid := decodeFinalNumber(rest[prefix:])
	return valid
}
