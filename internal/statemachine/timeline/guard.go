package timeline

import (
	"encoding/binary"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// An event may have a guard: a condition on keys, which one transaction evaluates once the event is
// due. This package stores the guard, and does not read it. Until the transaction has decided, the
// event is open: nobody gets it, no cursor, milestone or retention passes it, and it can be
// cancelled, moved and replaced as if it were pending. An index has the open events, so that the
// orderer finds them.

// MaxGuard is the most bytes of a guard.
const MaxGuard = 16 << 10

// Decision says whether groups get an event whose guard was evaluated.
type Decision struct {
	Position base.Position
	Skip     bool // the guard does not hold, so no group gets the event
}

// Undecided says that the event has a guard, and that nobody has evaluated it.
func (e *Event) Undecided() bool { return len(e.OnlyIf) > 0 && e.Decided == 0 }

// mutable says whether the event can still be cancelled, moved and replaced.
func (e *Event) mutable(clockMS int64) bool { return e.Position.DueMS > clockMS || e.Undecided() }

// AppendOnlyIf appends the guard of an event, if it has one, and when that was evaluated. The
// event's flags stand before it.
func AppendOnlyIf(b []byte, e *Event) []byte {
	if e.Flags&FlagGuarded == 0 {
		return b
	}
	return binary.AppendUvarint(codec.AppendBytes(b, e.OnlyIf), uint64(e.Decided))
}

// ReadOnlyIf reads the guard of an event whose flags are known.
func ReadOnlyIf(r *codec.Reader, e *Event) {
	if e.Flags&FlagGuarded == 0 {
		return
	}
	if e.OnlyIf, e.Decided = r.Bytes(), base.Timestamp(r.Uvarint()); len(e.OnlyIf) == 0 {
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

// guards walks the open events with after < position ≤ upTo.
func (p *partition) guards(r storage.Reader, after, upTo base.Position) (*positions, error) {
	return newPositions(r, p.id, p.prefix(keys.FamilyGuard), after, upTo)
}

// OpenEvents calls fn with the events of a partition that are due by clockMS and wait for a
// decision about their guards, in order, until fn returns false.
func OpenEvents(r storage.Reader, id base.PartitionID, clockMS int64, fn func(*Event) bool) (err error) {
	p := newPartition(id)
	w, err := p.guards(r, base.Position{}, endOf(clockMS))
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok; w.next() {
		e, ok, err := ReadEvent(r, id, w.at)
		if err == nil && !ok {
			err = fault.New(fault.Corrupt, "partition %v does not have the event at %v, whose guard waits", id, w.at)
		}
		if err != nil || !fn(&e) {
			return err
		}
	}
	return nil
}

// NextGuard returns when the first event with a guard falls due after clockMS; ok is false if there
// is none.
func NextGuard(r storage.Reader, id base.PartitionID, clockMS int64) (dueMS int64, ok bool, err error) {
	w, err := newPartition(id).guards(r, endOf(max(clockMS, 0)), endOf(math.MaxInt64))
	if err != nil {
		return 0, false, err
	}
	defer closeInto(&err, w)
	return w.at.DueMS, w.ok, nil
}

// validateDecision says why nobody can decide about the guard of an event; nil if somebody can. So a
// guard is decided once.
func (a *publisher) validateDecision(it *Item) (*fault.Error, error) {
	ev, _, ok, err := a.read(it.Decide.Position)
	switch {
	case err != nil:
		return nil, err
	case !ok:
		return it.rejection(uint8(ResultNotFound), nil, "there is no such event"), nil
	case !ev.Undecided() && !plant.On(plant.DecidesTwice), ev.Position.DueMS > a.clockMS:
		return it.rejection(uint8(ResultAlreadyCancelled), nil, "there is nothing to decide about the event"), nil
	}
	return nil, nil
}

// decide lets groups get an open event, or skips it.
func (a *publisher) decide(ev *Event, size int, skip bool) error {
	if err := a.v.Delete(a.p.guardKey(ev.Position)); err != nil {
		return err
	}
	a.meta.sub(a.sum(ev, size))
	if ev.Decided = a.revision; skip {
		ev.Flags |= FlagSkipped
	}
	a.value = appendEvent(a.value[:0], ev)
	a.meta.add(a.sum(ev, len(a.value)))
	return a.v.Set(a.p.eventKey(ev.Position), a.value)
}
