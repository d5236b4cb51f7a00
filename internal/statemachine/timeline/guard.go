package timeline

import (
	"encoding/binary"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// An event may have a guard, which is a condition on keys. This package stores the guard as opaque
// bytes. Once the event is due, a transaction evaluates the guard and commits the result as a
// Decision.
//
// Until then, the event is undecided and is not delivered. Consumer group cursors, count
// checkpoints and retention all stop before an undecided event. Like a pending event, it can still
// be cancelled, moved or replaced. The leader finds undecided events through an index.

// MaxGuard is the maximum size of an encoded guard in bytes.
const MaxGuard = 16 << 10

// Decision is the result of evaluating an event's guard, which is a condition on keys. Position
// identifies the event.
type Decision struct {
	Position base.Position
	Skip     bool // the guard is false, so the event is not delivered to any group
}

// Undecided reports whether the event has a guard (a condition on keys) that has not been evaluated
// yet.
func (e *Event) Undecided() bool { return len(e.OnlyIf) > 0 && e.Decided == 0 }

// mutable reports whether the event can still be cancelled, moved or replaced.
func (e *Event) mutable(clockMS int64) bool { return e.Position.DueMS > clockMS || e.Undecided() }

// AppendOnlyIf encodes an event's guard, which is a condition on keys, and appends it to b. It also
// appends the timestamp at which the guard was evaluated. It appends nothing unless the event has
// FlagGuarded. The caller must encode the flags first, because ReadOnlyIf needs them.
func AppendOnlyIf(b []byte, e *Event) []byte {
	if e.Flags&FlagGuarded == 0 {
		return b
	}
	return binary.AppendUvarint(codec.AppendBytes(b, e.OnlyIf), uint64(e.Decided))
}

// ReadOnlyIf decodes the fields that AppendOnlyIf wrote. e.Flags must already be set.
func ReadOnlyIf(r *codec.Reader, e *Event) {
	if e.Flags&FlagGuarded == 0 {
		return
	}
	e.OnlyIf = r.Bytes()
	e.Decided = base.Timestamp(r.Uvarint())
	if len(e.OnlyIf) == 0 {
		r.Fail("an event has an empty guard")
	}
}

// flags returns the flags of a new event.
func (e *NewEvent) flags() Flags {
	if len(e.OnlyIf) > 0 {
		return FlagGuarded
	}
	return 0
}

func (p *partition) guardKey(pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.prefix(keys.FamilyGuard), pos)
	return p.buf
}

// guards returns an iterator over the events whose guard has not been evaluated yet. A guard is a
// condition on keys. The iterator visits only positions in the interval (after, upTo].
func (p *partition) guards(r storage.Reader, after, upTo base.Position) (*positions, error) {
	return newPositions(r, p.id, p.prefix(keys.FamilyGuard), after, upTo)
}

// UndecidedEvents calls fn, in order, for each event of a partition that is due at clockMS and
// whose guard (its condition on keys) has not been evaluated. It stops when fn returns false.
func UndecidedEvents(r storage.Reader, id base.PartitionID, clockMS int64, fn func(*Event) bool) (err error) {
	p := newPartition(id)
	w, err := p.guards(r, base.Position{}, endOf(clockMS))
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok; w.next() {
		e, ok, err := ReadEvent(r, id, w.at)
		if err != nil {
			return err
		}
		if !ok {
			return fault.New(fault.Corrupt, "the guard index of partition %v refers to a missing event at %v", id, w.at)
		}
		if !fn(&e) {
			return nil
		}
	}
	return nil
}

// NextGuard returns the next time after clockMS at which a guarded event falls due. A guarded event
// is one that has a condition on keys. NextGuard returns false if there is no such event.
func NextGuard(r storage.Reader, id base.PartitionID, clockMS int64) (dueMS int64, ok bool, err error) {
	w, err := newPartition(id).guards(r, endOf(max(clockMS, 0)), endOf(math.MaxInt64))
	if err != nil {
		return 0, false, err
	}
	defer closeInto(&err, w)
	return w.at.DueMS, w.ok, nil
}

// validateDecision checks a transaction item that decides an event's guard. A guard is a condition
// on keys, and must be decided only once. validateDecision returns a rejection if the event does
// not exist, is not due or has already been decided.
func (a *publisher) validateDecision(it *Item) (*fault.Error, error) {
	ev, _, ok, err := a.read(it.Decide.Position)
	if err != nil {
		return nil, err
	}
	switch {
	case !ok:
		return it.rejection(uint8(ResultNotFound), nil, "the event does not exist"), nil
	case !ev.Undecided(), ev.Position.DueMS > a.clockMS:
		return it.rejection(uint8(ResultAlreadyCancelled), nil, "the event is not due or has no undecided guard"), nil
	}
	return nil, nil
}

// decide records the result of evaluating an event's guard, which is a condition on keys. If `skip`
// is true, the guard was false and the event gets FlagSkipped. Otherwise the event can now be
// delivered.
func (a *publisher) decide(ev *Event, size int, skip bool) error {
	if err := a.v.Delete(a.p.guardKey(ev.Position)); err != nil {
		return err
	}
	a.meta.sub(a.sum(ev, size))
	ev.Decided = a.revision
	if skip {
		ev.Flags |= FlagSkipped
	}
	a.value = appendEvent(a.value[:0], ev)
	a.meta.add(a.sum(ev, len(a.value)))
	return a.v.Set(a.p.eventKey(ev.Position), a.value)
}
