package timeline

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Move is the command that reschedules a pending event, and optionally replaces its payload.
type Move struct {
	Partition base.PartitionID
	Event     Ref
	DueMS     int64  // new due time in Unix milliseconds; 0 to use DelayMS
	DelayMS   int64  // delay from the range's current time; used if DueMS is 0
	Payload   []byte // the new payload, if Replace is set
	Replace   bool
	// Exact is like Cancel.Exact. A transaction cannot use it, so AppendMove omits it.
	Exact bool
}

// ApplyMove reschedules an event and returns its new position. `revision` is the event's new
// revision.
//
// If the new due time or payload violates the topic's limits, the command is rejected with
// fault.Invalid, fault.TooLarge or fault.QuotaExceeded. If a transaction has locked the event, the
// command is rejected with fault.Locked. Every other error is fatal.
func ApplyMove(env Env, revision base.Timestamp, m *Move) (Changed, error) {
	p := newPublisher(env, revision)
	if env.mayHaveLocks {
		if err := lockedFor(env, []Item{{Partition: m.Partition, Move: m}}); err != nil {
			return Changed{}, err
		}
	}
	if m.Exact {
		refusal, err := refuseUnlessPendingAt(env, m.Partition, m.Event.Position)
		if err != nil || refusal.Result != 0 {
			return refusal, fatal(err)
		}
	}
	if err := p.open(m.Partition); err != nil {
		return Changed{}, fatal(err)
	}
	ev, size, result, err := p.changeable(&m.Event)
	if err != nil {
		return Changed{}, fatal(err)
	}
	if size == 0 {
		return result, nil
	}
	if !ev.mutable(p.clockMS) {
		if m.alreadyApplied(&ev) {
			return Changed{ResultMoved, ev.Position}, nil
		}
		return Changed{ResultDue, ev.Position}, nil
	}
	moved := m.apply(&ev)
	if f := p.check(&moved, false); f != nil {
		return Changed{}, f
	}
	if growth := m.growth(&ev); growth > 0 && env.rules.growthNeedsQuota {
		if err := p.checkGrowth(growth); err != nil {
			return Changed{}, err
		}
	}
	was := ev.Position
	if err := p.move(&ev, size, &moved); err != nil {
		return Changed{}, fatal(err)
	}
	if was.DueMS <= p.clockMS { // the event was due but its guard was undecided, so it might have blocked group cursors
		if err := p.releaseGroups([]base.Position{was}); err != nil {
			return Changed{}, fatal(err)
		}
	}
	return Changed{ResultMoved, ev.Position}, fatal(p.close())
}

// apply returns a copy of ev with the new due time and payload from m.
func (m *Move) apply(ev *Event) NewEvent {
	to := NewEvent{
		MessageID:   ev.MessageID,
		OrderingKey: ev.OrderingKey,
		Headers:     ev.Headers,
		Payload:     ev.Payload,
		OnlyIf:      ev.OnlyIf,
		DueMS:       m.DueMS,
		DelayMS:     m.DelayMS,
	}
	if m.Replace {
		to.Payload = m.Payload
	}
	return to
}

// growth returns the number of bytes by which the move enlarges the event's payload.
func (m *Move) growth(ev *Event) int64 {
	if !m.Replace {
		return 0
	}
	return int64(len(m.Payload) - len(ev.Payload))
}

// alreadyApplied reports whether the event already has the requested due time and payload. If so,
// the command could be a retry of an attempt that succeeded but whose response was lost. Such a
// retry must succeed even if the event has fallen due in the meantime.
func (m *Move) alreadyApplied(ev *Event) bool {
	return m.DueMS == ev.Position.DueMS && (!m.Replace || bytes.Equal(m.Payload, ev.Payload))
}

// move deletes a pending event and writes it again with a new due time and payload. The event keeps
// its handle, which is the position at which it was first published. If it has a message ID, move
// also points the ID's deduplication entry at the new position.
func (a *publisher) move(ev *Event, size int, to *NewEvent) error {
	if err := a.remove(ev, size); err != nil {
		return err
	}
	due := dueMS(a.clockMS, to)
	ev.Revision = a.revision
	ev.Payload = to.Payload
	if err := a.add(due, ev); err != nil {
		return err
	}
	if ev.MessageID == "" {
		return nil
	}
	if err := a.findTaken([]NewEvent{*to}); err != nil {
		return err
	}
	name := a.nameOf(ev.MessageID, ev.OrderingKey)
	if err := a.free(name); err != nil {
		return err
	}
	a.take(name, max(due, a.clockMS+a.policy.Window()), ev)
	return a.writeTaken()
}

// AppendMove appends the encoding of a reschedule operation (a Move). It omits m.Partition.
func AppendMove(b []byte, m *Move) []byte {
	b = binary.AppendVarint(binary.AppendVarint(AppendRef(b, &m.Event), m.DueMS), m.DelayMS)
	return codec.AppendBytes(codec.AppendBool(b, m.Replace), m.Payload)
}

// ReadMove decodes a reschedule operation (a Move) that AppendMove encoded.
func ReadMove(r *codec.Reader, m *Move) {
	ReadRef(r, &m.Event)
	m.DueMS = r.Varint()
	m.DelayMS = r.Varint()
	m.Replace = r.Bool()
	m.Payload = r.Bytes()
}

// movedKey returns the key of a rescheduled event's index entry. The entry maps the event's
// original sequence number to its current position.
func (p *partition) movedKey(first uint64) []byte {
	p.buf = keys.AppendOrdered(p.prefix(keys.FamilyMoved), first)
	return p.buf
}

// movedTo looks up a rescheduled event by its original sequence number, and returns its current
// position. ok is false if no event with that sequence number has been rescheduled.
func (p *partition) movedTo(r storage.Reader, first uint64) (pos base.Position, ok bool, err error) {
	value, ok, err := r.Get(p.movedKey(first))
	if err != nil {
		return pos, false, err
	}
	if !ok {
		return pos, false, nil
	}
	pos, err = decodeMoved(p.id, value)
	return pos, err == nil, err
}

func appendMoved(b []byte, to base.Position) []byte {
	return codec.AppendPosition(append(b, movedFormat), to)
}

func decodeMoved(p base.PartitionID, value []byte) (base.Position, error) {
	d := codec.NewReader(value)
	d.Format(movedFormat, "the index entry of a moved event")
	pos := readPosition(&d)
	if err := d.End("the index entry of a moved event"); err != nil {
		return base.Position{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return pos, nil
}
