package timeline

import "github.com/almanacdb/almanac/internal/core/base"

// editor adds and removes events in one partition. It also updates the partition's indexes and meta
// record to match.
type editor struct {
	Env
	p      *partition
	meta   Stats
	before Stats  // a copy of the stored meta record, used to detect changes
	value  []byte // scratch buffer for encoding values

	// completesCancel is set if a group has just acked the event in order to end its cleanup.
	completesCancel bool
}

func newEditor(env Env) editor { return editor{Env: env} }

// open selects the partition to edit and reads its meta record.
func (e *editor) open(id base.PartitionID) (err error) {
	e.p = newPartition(id)
	e.meta, _, err = e.p.readMeta(e.v)
	if err != nil {
		return err
	}
	e.before = e.meta
	return nil
}

// close writes the partition's meta record if it has changed. After every checkpointEvery events,
// it also writes a checkpoint with the partition's running totals.
func (e *editor) close() error {
	if e.meta == e.before {
		return nil
	}
	if e.meta.NextSeq/checkpointEvery != e.before.NextSeq/checkpointEvery {
		if err := e.writeNextCheckpoint(); err != nil {
			return err
		}
	}
	e.value = appendMeta(e.value[:0], &e.meta)
	return e.v.Set(e.p.metaKey(), e.value)
}

// add writes ev with the next sequence number, and sets ev.Position. If the event is new, add also
// copies that position to ev.Handle, which identifies the event permanently. The caller must ensure
// that dueMS >= e.clockMS, and must record the event's message ID for deduplication.
func (e *editor) add(dueMS int64, ev *Event) error {
	ev.Position = base.Position{DueMS: dueMS, Seq: e.meta.NextSeq}
	if ev.Handle == (base.Position{}) {
		ev.Handle = ev.Position
	}
	e.value = appendEvent(e.value[:0], ev)
	if err := e.v.Set(e.p.eventKey(ev.Position), e.value); err != nil {
		return err
	}
	e.meta.NextSeq++
	e.meta.add(e.sum(ev, len(e.value)))
	if ev.Undecided() {
		if err := e.v.Set(e.p.guardKey(ev.Position), []byte{guardFormat}); err != nil {
			return err
		}
	}
	if ev.Handle != ev.Position {
		e.value = appendMoved(e.value[:0], ev.Position)
		if err := e.v.Set(e.p.movedKey(ev.Handle.Seq), e.value); err != nil {
			return err
		}
	}
	if e.policy.KeyIndex && len(ev.OrderingKey) > 0 {
		e.value = appendKeyed(e.value[:0], dueMS)
		return e.v.Set(e.p.keyedKey(ev.OrderingKey, ev.Position.Seq), e.value)
	}
	return nil
}

// remove deletes an event and its index entries, but keeps the deduplication entry for its message
// ID. The argument `size` is the length of the encoded event.
func (e *editor) remove(ev *Event, size int) error {
	if err := e.v.Delete(e.p.eventKey(ev.Position)); err != nil {
		return err
	}
	e.meta.sub(e.sum(ev, size))
	if ev.Undecided() {
		if err := e.v.Delete(e.p.guardKey(ev.Position)); err != nil {
			return err
		}
	}
	return e.unindex(ev)
}

// sum returns what one event contributes to the partition's totals. The argument `size` is the
// length of the encoded event.
func (e *editor) sum(ev *Event, size int) Sum {
	s := Sum{Events: 1, Bytes: uint64(size)}
	if e.policy.KeyIndex || ev.Handle != ev.Position {
		s.Indexed = 1
	}
	return s
}

// unindex deletes an event's entries from two indexes: the index of rescheduled events, and the
// index by ordering key. It keeps the deduplication entry of the event's message ID.
func (e *editor) unindex(ev *Event) error {
	if ev.Handle != ev.Position {
		if err := e.v.Delete(e.p.movedKey(ev.Handle.Seq)); err != nil {
			return err
		}
	}
	if e.policy.KeyIndex && len(ev.OrderingKey) > 0 {
		return e.v.Delete(e.p.keyedKey(ev.OrderingKey, ev.Position.Seq))
	}
	return nil
}

// read returns the event at pos and the length of its encoded value.
func (e *editor) read(pos base.Position) (ev Event, size int, ok bool, err error) {
	value, ok, err := e.v.Get(e.p.eventKey(pos))
	if err != nil {
		return Event{}, 0, false, err
	}
	if !ok {
		return Event{}, 0, false, nil
	}
	ev, err = decodeEvent(pos, value)
	return ev, len(value), err == nil, err
}
