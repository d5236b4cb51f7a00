package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// editor adds and removes events of one partition, together with the records that find them.
type editor struct {
	v       storage.View
	policy  *base.TopicPolicy
	clockMS int64
	p       *partition
	meta    Stats
	before  Stats  // as written
	value   []byte // scratch
}

// open turns to a partition.
func (e *editor) open(id base.PartitionID) (err error) {
	e.p = newPartition(id)
	e.meta, _, err = e.p.readMeta(e.v)
	e.before = e.meta
	return err
}

// close writes the partition's record if it has changed.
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

// add writes an event with the next sequence, due at e.clockMS or later, and sets its position. An
// event that has no handle is new. The caller takes its message id.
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

// remove deletes an event. Its message id stays taken. size is that of the event's value.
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

// sum returns the sum of one event. size is that of its value.
func (e *editor) sum(ev *Event, size int) Sum {
	s := Sum{Events: 1, Bytes: uint64(size)}
	if e.policy.KeyIndex || ev.Handle != ev.Position {
		s.Indexed = 1
	}
	return s
}

// unindex deletes the records that find an event, but for its message id.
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

// read returns the event at a position with the size of its value.
func (e *editor) read(pos base.Position) (ev Event, size int, ok bool, err error) {
	value, ok, err := e.v.Get(e.p.eventKey(pos))
	if !ok || err != nil {
		return Event{}, 0, false, err
	}
	ev, err = decodeEvent(pos, value)
	return ev, len(value), err == nil, err
}

// movedKey returns the key of the record that says where an event stands that has moved.
func (p *partition) movedKey(first uint64) []byte {
	p.buf = keys.AppendOrdered(p.prefix(keys.FamilyMoved), first)
	return p.buf
}

func appendMoved(b []byte, to base.Position) []byte {
	return codec.AppendPosition(append(b, movedFormat), to)
}

// keyedPrefix returns what the keys of an ordering key's events in the key index begin with.
func (p *partition) keyedPrefix(key []byte) []byte {
	p.buf = append(keys.AppendOrdered(p.prefix(keys.FamilyKeyIndex), uint64(len(key))), key...)
	return p.buf
}

func (p *partition) keyedKey(key []byte, seq uint64) []byte {
	p.buf = keys.AppendOrdered(p.keyedPrefix(key), seq)
	return p.buf
}

func appendKeyed(b []byte, dueMS int64) []byte {
	return codec.AppendNumbers(append(b, keyedFormat), uint64(dueMS))
}

// lastOf returns the sequence of the last event of an ordering key, by the key index; -1 if it has
// none.
func (p *partition) lastOf(r storage.Reader, key []byte) (seq int64, err error) {
	lower := append([]byte(nil), p.keyedPrefix(key)...)
	it, err := r.NewIter(lower, base.PrefixEnd(lower))
	if err != nil {
		return 0, err
	}
	defer closeInto(&err, it)
	if !it.Last() {
		return -1, it.Error()
	}
	last, _, err := keys.DecodeOrdered(it.Key()[len(lower):])
	if err != nil {
		return 0, fault.Wrap(fault.Corrupt, err, "key index of partition %v", p.id)
	}
	return int64(last), nil
}
