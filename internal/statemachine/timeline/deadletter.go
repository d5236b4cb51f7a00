package timeline

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// DeadReason is the reason why a group dead-lettered an event. The values are stored on disk; never
// renumber them.
type DeadReason uint8

// These are the reasons for moving an event to the dead-letter queue.
const (
	DeadAttempts   DeadReason = 1 // the event failed Policy.MaxAttempts times, or with NoAttemptsLeft
	DeadDeliveries DeadReason = 2 // the event was delivered Policy.MaxDeliveries times
	DeadByRequest  DeadReason = 3 // a group member asked to dead-letter the event
)

// DeadLetter is an entry in a group's dead-letter queue. It contains a copy of the event.
type DeadLetter struct {
	Number     uint64 // counts up from 0 within each group and partition; never reused
	Deliveries uint32
	Failures   uint32
	Reason     DeadReason
	DiedMS     int64  // when the event was dead-lettered, by the range's replicated clock
	Error      string // error message of the last failure
	Event      Event
	BlocksKey  bool // not stored in the letter, and set only in a DeadLetterPage
}

// deadLetter adds an event to the group's dead-letter queue. If `listed` is true, the event is in
// the retry list, and deadLetter removes it from there. The argument `value` is the encoded event,
// as stored in the partition.
func (s *settler) deadLetter(e *Retry, reason DeadReason, event *Event, value []byte, listed bool) error {
	d := DeadLetter{
		Number:     s.g.NextDead,
		Deliveries: e.Taken(),
		Failures:   e.Failures,
		Reason:     reason,
		DiedMS:     s.clockMS,
		Error:      e.Error,
		Event:      *event,
	}
	record := appendDead(nil, &d, e.Position, value)
	if err := s.v.Set(s.p.deadKey(s.g.Group, d.Number), record); err != nil {
		return err
	}
	if s.rules.indexDeadLetters {
		if err := s.p.indexCopy(s.v, s.g.Group, d.Number, event, true); err != nil {
			return err
		}
	}
	if s.rules.retryDetails && event.MessageID != "" {
		if err := s.v.Set(s.p.deadIDKey(s.g.Group, s.idHash(event), d.Number), nil); err != nil {
			return err
		}
	}
	if err := s.addBlock(&d); err != nil {
		return err
	}
	s.g.DeadBytes += uint64(len(record))
	s.g.NextDead++
	s.g.Dead++
	if !listed {
		return nil
	}
	return s.removeRetry(e.Position)
}

// reportDead changes the outcome Already to Dead for each ack whose event is a dead letter.
func (s *settler) reportDead(acks []base.Position, out []Outcome) error {
	for i, pos := range acks {
		if out[i] != Already {
			continue
		}
		err := s.p.eachCopy(s.v, &s.g, pos, func(*DeadLetter) error {
			out[i] = Dead
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// appendDead encodes a dead letter and appends it to b. The argument `event` is the event, already
// encoded.
func appendDead(b []byte, d *DeadLetter, pos base.Position, event []byte) []byte {
	b = codec.AppendPosition(append(b, deadFormat), pos)
	b = append(codec.AppendNumbers(b, uint64(d.Deliveries), uint64(d.Failures)), byte(d.Reason))
	b = binary.AppendUvarint(b, uint64(d.DiedMS))
	return codec.AppendBytes(codec.AppendBytes(b, d.Error), event)
}

// decodeDead decodes the record of a dead letter. The byte slices in the result share memory with
// the argument `value`.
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
	corrupt := func(err error) error {
		return corruptRecord(err, "cannot decode dead letter %d in partition %v", number, p)
	}
	err := r.End("a dead letter")
	if err != nil {
		return DeadLetter{}, corrupt(err)
	}
	d.Event, err = decodeEvent(pos, event)
	if err != nil {
		return DeadLetter{}, corrupt(err)
	}
	return d, nil
}

// ReadDead returns the group's dead letter with the given number, or false if there is none.
func ReadDead(r storage.Reader, p base.PartitionID, g base.GroupID, number uint64) (d DeadLetter, ok bool, err error) {
	value, ok, err := r.Get(newPartition(p).deadKey(g, number))
	if err != nil {
		return DeadLetter{}, false, err
	}
	if !ok {
		return DeadLetter{}, false, nil
	}
	d, err = decodeDead(p, number, value)
	return d, err == nil, err
}

// ScanDead passes a group's dead letters to fn in order, until fn returns false. It starts at the
// dead letter whose number is `from`. The callback may retain its argument.
func ScanDead(r storage.Reader, p base.PartitionID, g base.GroupID, from uint64, fn func(DeadLetter) bool) (err error) {
	return newPartition(p).scanDeadLetters(r, g, from, func(number uint64, value []byte) (bool, error) {
		d, err := decodeDead(p, number, bytes.Clone(value))
		if err != nil {
			return false, err
		}
		return fn(d), nil
	})
}

// scanDeadLetters is like ScanDead, but passes the encoded record of each dead letter to fn. It
// stops when fn returns false or an error.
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
		number, valid := decodeFinalNumber(it.Key()[len(prefix):])
		if !valid {
			return fault.New(fault.Corrupt, "key %x of partition %v is not a valid dead letter key", it.Key(), p.id)
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		more, err := fn(number, value)
		if err != nil {
			return err
		}
		if !more {
			return nil
		}
	}
	return it.Error()
}
