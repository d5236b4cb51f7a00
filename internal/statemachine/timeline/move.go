package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Move gives a pending event another due time.
type Move struct {
	Partition base.PartitionID
	Event     Ref
	DueMS     int64  // milliseconds since 1970; 0: none
	DelayMS   int64  // added to the range's clock; used if DueMS is 0
	Payload   []byte // the new one, if Replace is set
	Replace   bool
	Marked    bool // transactions may have marks in the range; it is not in the command
}

// ApplyMove moves an event and says where it stands now. clock is the range's clock after this
// command raised it; stamp becomes the event's revision. An event that the topic does not take with
// this due time or payload refuses the command (Invalid, TooLarge), and so does a transaction that
// has marked it (Locked); every other error is fatal.
func ApplyMove(v storage.View, clock, revision base.Timestamp, policy *base.TopicPolicy, m *Move) (Changed, error) {
	p := publisher{editor: editor{v: v, policy: policy, clockMS: clock.Millis()}, revision: revision}
	if m.Marked {
		if err := lockedFor(v, clock, []Item{{Partition: m.Partition, Move: m}}); err != nil {
			return Changed{}, err
		}
	}
	if err := p.open(m.Partition); err != nil {
		return Changed{}, fatal(err)
	}
	ev, size, result, err := p.changeable(&m.Event)
	if size == 0 || err != nil {
		return result, fatal(err)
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
	was := ev.Position
	if err := p.move(&ev, size, &moved); err != nil {
		return Changed{}, fatal(err)
	}
	if was.DueMS <= p.clockMS { // cursors waited for the decision about its guard
		if err := p.releaseGroups([]base.Position{was}); err != nil {
			return Changed{}, fatal(err)
		}
	}
	return Changed{ResultMoved, ev.Position}, fatal(p.close())
}

// apply returns what an event becomes.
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

// alreadyApplied says whether an event is as the move wants it. Then this may be a repetition of a move whose
// answer got lost, and the event has fallen due since.
func (m *Move) alreadyApplied(ev *Event) bool {
	return m.DueMS == ev.Position.DueMS && (!m.Replace || bytes.Equal(m.Payload, ev.Payload))
}

// move writes a pending event anew, with another due time and payload.
func (a *publisher) move(ev *Event, size int, to *NewEvent) error {
	if err := a.remove(ev, size); err != nil {
		return err
	}
	due := dueMS(a.clockMS, to)
	ev.Revision, ev.Payload = a.revision, to.Payload
	if err := a.add(due, ev); err != nil || ev.MessageID == "" || plant.On(plant.MovedForgetsID) {
		return err
	}
	if err := a.findTaken([]NewEvent{*to}); err != nil {
		return err
	}
	if err := a.free(ev.MessageID); err != nil {
		return err
	}
	a.take(ev.MessageID, max(due, a.clockMS+a.policy.Window()), located{ev.Position, ev.Handle})
	return a.writeTaken()
}
