package timeline

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// DeadReason says why a group gave an event up. On disk; never renumber.
type DeadReason uint8

// Reasons.
const (
	DeadAttempts   DeadReason = 1 // it failed as often as the policy allows
	DeadDeliveries DeadReason = 2 // it was delivered as often as the policy allows
	DeadGivenUp    DeadReason = 3 // a member gave it up
)

// DeadLetter is an event that a group gave up, with a copy of the event.
type DeadLetter struct {
	Number     uint64 // in the group and partition, from 0; never used again
	Deliveries uint32
	Failures   uint32
	Reason     DeadReason
	DiedMS     int64  // by the range's clock
	Error      string // of the last failure
	Event      Event
}

// deadLetter writes a dead letter and removes the event from the retry list. value is the event's, as in
// the timeline.
func (s *settler) deadLetter(e *Retry, reason DeadReason, event *Event, value []byte, listed bool) error {
	d := DeadLetter{
		Number:     s.g.NextDead,
		Deliveries: e.Taken(),
		Failures:   e.Failures,
		Reason:     reason,
		DiedMS:     s.clockMS,
		Error:      e.Error,
	}
	if !plant.On(plant.DeadUnwritten) {
		record := appendDead(nil, &d, e.Position, value)
		if err := s.v.Set(s.p.deadKey(s.g.Group, d.Number), record); err != nil {
			return err
		}
		if !s.old {
			if err := s.p.indexCopy(s.v, s.g.Group, d.Number, event, true); err != nil {
				return err
			}
		}
		s.g.DeadBytes += uint64(len(record))
		s.g.NextDead++
		s.g.Dead++
	}
	if !listed || plant.On(plant.DeadUnsettled) {
		return nil
	}
	return s.removeRetry(e.Position)
}

// appendDead appends the record of a dead letter. event is the event's value as in the timeline.
func appendDead(b []byte, d *DeadLetter, pos base.Position, event []byte) []byte {
	b = codec.AppendPosition(append(b, deadFormat), pos)
	b = append(codec.AppendNumbers(b, uint64(d.Deliveries), uint64(d.Failures)), byte(d.Reason))
	b = binary.AppendUvarint(b, uint64(d.DiedMS))
	return codec.AppendBytes(codec.AppendBytes(b, d.Error), event)
}

// decodeDead reads the record of a dead letter. Its event's byte slices alias value.
func decodeDead(p base.PartitionID, number uint64, value []byte) (DeadLetter, error) {
	r := codec.NewReader(value)
	r.Format(deadFormat, "a dead letter")
	pos := readPosition(&r)
	d := DeadLetter{
		Number:     number,
		Deliveries: r.Uint32(),
		Failures:   r.Uint32(),
		Reason:     DeadReason(r.Byte()),
		DiedMS:     int64(r.Uvarint()),
		Error:      r.Text(),
	}
	event := r.Bytes()
	err := r.End("a dead letter")
	if err == nil {
		d.Event, err = decodeEvent(pos, event)
	}
	if err != nil {
		return DeadLetter{}, decodeError(err, "dead letter %d in partition %v", number, p)
	}
	return d, nil
}

// ReadDead returns a dead letter of a group; ok is false if there is none with this number.
func ReadDead(r storage.Reader, p base.PartitionID, g base.GroupID, number uint64) (d DeadLetter, ok bool, err error) {
	value, ok, err := r.Get(newPartition(p).deadKey(g, number))
	if !ok || err != nil {
		return DeadLetter{}, false, err
	}
	d, err = decodeDead(p, number, value)
	return d, err == nil, err
}

// ScanDead calls fn with a group's dead letters from a number on, in order, until fn returns false.
// They are the callee's to keep.
func ScanDead(r storage.Reader, p base.PartitionID, g base.GroupID, from uint64, fn func(DeadLetter) bool) (err error) {
	return newPartition(p).scanDeadLetters(r, g, from, func(number uint64, value []byte) (bool, error) {
		d, err := decodeDead(p, number, bytes.Clone(value))
		return err == nil && fn(d), err
	})
}

// scanDeadLetters calls fn with the records of a group's dead letters from a number on, until it returns
// false.
func (p *partition) scanDeadLetters(
	r storage.Reader, g base.GroupID, from uint64, fn func(number uint64, value []byte) (bool, error),
) (err error) {
	lower := bytes.Clone(p.deadKey(g, from))
	prefix := bytes.Clone(p.groupPrefix(keys.FamilyDead, g))
	it, err := r.NewIter(lower, append(bytes.Clone(prefix), byEvent))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		number, rest, err := keys.DecodeOrdered(it.Key()[len(prefix):])
		if err != nil || len(rest) > 0 {
			return fault.New(fault.Corrupt, "key %x of partition %v names no dead letter", it.Key(), p.id)
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		if more, err := fn(number, value); !more || err != nil {
			return err
		}
	}
	return it.Error()
}

// DeadLetterOp does something with dead letters of a group in one partition, and has the group get
// other events again.
type DeadLetterOp struct {
	Partition base.PartitionID
	Group     base.GroupID
	Numbers   []uint64
	// put the events into the group's retry list, as if they had never failed; else forget them
	Redrive bool
	Replay  []base.Position // put these events there too, whatever became of them
}

// Len returns the number of answers: first those to the numbers, then those to the replayed events.
func (l *DeadLetterOp) Len() int { return len(l.Numbers) + len(l.Replay) }

// ApplyDeadLetterOp carries out l and answers each item: Retrying or Done, NotFound if there is no
// such letter or event, or Full if the retry list has no room for its event. retrying are the
// events that are in that list now, or that the group gets anyway. Every error is fatal.
func ApplyDeadLetterOp(v storage.View, l *DeadLetterOp) (out []Outcome, retrying []base.Position, err error) {
	out = make([]Outcome, l.Len())
	p := newPartition(l.Partition)
	g, ok, err := p.readGroup(v, l.Group)
	if err != nil {
		return nil, nil, fatal(err)
	}
	s := settler{v: v, p: p, g: g}
	for i := range out {
		out[i] = NotFound
		if !ok || g.Deleted() {
			continue
		}
		var pos base.Position
		if i < len(l.Numbers) {
			out[i], pos, err = s.redriveOrPurge(l.Numbers[i], l.Redrive)
		} else {
			pos = l.Replay[i-len(l.Numbers)]
			out[i], err = s.replay(pos)
		}
		if err != nil {
			return nil, nil, fatal(err)
		}
		if out[i] == Retrying {
			retrying = append(retrying, pos)
		}
	}
	if s.g == g {
		return out, nil, nil
	}
	return out, retrying, fatal(v.Set(p.groupKey(g.Group), appendGroup(nil, &s.g)))
}

// redriveOrPurge redrives or forgets one dead letter, and returns where its event is.
func (s *settler) redriveOrPurge(number uint64, redrive bool) (Outcome, base.Position, error) {
	value, ok, err := s.v.Get(s.p.deadKey(s.g.Group, number))
	if !ok || err != nil {
		return NotFound, base.Position{}, err
	}
	d, err := decodeDead(s.p.id, number, value)
	if err != nil {
		return 0, base.Position{}, err
	}
	outcome := Done
	if redrive {
		if outcome, err = s.redrive(&d.Event); outcome == Full || err != nil {
			return outcome, base.Position{}, err
		}
	}
	s.g.Dead--
	s.g.DeadBytes -= uint64(len(value))
	if err := s.p.indexCopy(s.v, s.g.Group, number, &d.Event, false); err != nil {
		return 0, base.Position{}, err
	}
	return outcome, d.Event.Position, s.v.Delete(s.p.deadKey(s.g.Group, number))
}

// replay puts the event at a position into the retry list, whatever became of it.
func (s *settler) replay(pos base.Position) (Outcome, error) {
	e, ok, err := ReadEvent(s.v, s.p.id, pos)
	if !ok || err != nil {
		return NotFound, err
	}
	return s.redrive(&e)
}

// redrive puts an event into the retry list, unless the group gets it anyway since its cursor was
// reset. Nobody gets an event again that was cancelled: then it answers Done.
func (s *settler) redrive(e *Event) (Outcome, error) {
	if e.Flags.Withdrawn() {
		return Done, nil
	}
	value, here, err := s.v.Get(s.p.eventKey(e.Position))
	if err != nil {
		return 0, err
	}
	if here {
		if flags, err := eventFlags(e.Position, value); flags.Withdrawn() || err != nil {
			return Done, err
		}
	}
	comes := e.Position.Compare(s.g.Cursor) > 0
	if comes {
		_, marked, err := s.v.Get(s.p.ackedKey(s.g.Group, e.Position))
		if err != nil {
			return 0, err
		}
		comes = !marked
	}
	_, listed, err := s.p.readRetry(s.v, s.g.Group, e.Position)
	switch {
	case err != nil:
		return 0, err
	case comes || listed:
		return Retrying, nil
	case s.g.Retrying >= s.g.Policy.RetryLimit:
		return Full, nil
	}
	s.g.Retrying++
	entry := Retry{Position: e.Position, KeyHash: KeyHash(e.OrderingKey), Replayed: true}
	if !here {
		entry.Event = string(appendEvent(nil, e))
	}
	return Retrying, s.v.Set(s.p.retryKey(s.g.Group, e.Position), appendRetry(nil, &entry))
}
