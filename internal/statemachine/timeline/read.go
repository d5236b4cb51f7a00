package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Sum is a number of events.
type Sum struct {
	Events  uint64
	Bytes   uint64 // of their values as encoded
	Indexed uint64 // those that other records find, by ordering key or because they have moved
}

func (s *Sum) add(t Sum) {
	s.Events, s.Bytes, s.Indexed = s.Events+t.Events, s.Bytes+t.Bytes, s.Indexed+t.Indexed
}

// sub takes events away that are part of s.
func (s *Sum) sub(t Sum) {
	s.Events, s.Bytes, s.Indexed = s.Events-t.Events, s.Bytes-t.Bytes, s.Indexed-t.Indexed
}

// Stats are a partition's running numbers.
type Stats struct {
	NextSeq uint64        // sequence of the next event
	Sum                   // of the events in the timeline, pending and due
	Gone    Sum           // of those that retention deleted
	Floor   base.Position // retention deleted all events up to here
	Minute  uint64        // the last one that removed old records of requests and free message ids
	Buckets buckets       // that may hold message ids
}

func (p *partition) readMeta(r storage.Reader) (Stats, bool, error) {
	value, ok, err := r.Get(p.metaKey())
	if !ok || err != nil {
		return Stats{}, false, err
	}
	s, err := decodeMeta(p.id, value)
	return s, err == nil, err
}

// firstUnder returns what follows a prefix in its first key; nil if there is no such key.
func firstUnder(r storage.Reader, prefix []byte) (suffix []byte, err error) {
	prefix = bytes.Clone(prefix)
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	if !it.First() {
		return nil, it.Error()
	}
	return bytes.Clone(it.Key()[len(prefix):]), nil
}

// ReadGroup returns a group's record in a partition; ok is false if it has none there.
func ReadGroup(r storage.Reader, p base.PartitionID, g base.GroupID) (rec Group, ok bool, err error) {
	rec, ok, err = newPartition(p).readGroup(r, g)
	return rec, ok && !rec.Deleted(), err
}

func (p *partition) readGroup(r storage.Reader, g base.GroupID) (Group, bool, error) {
	value, ok, err := r.Get(p.groupKey(g))
	if !ok || err != nil {
		return Group{}, false, err
	}
	rec, err := decodeGroup(p.id, g, value)
	return rec, err == nil, err
}

// ScanDue calls fn with the events of a partition after a position and due by clockMS,
// in order, until fn returns false, limit events were passed, or the next would bring
// their weight above maxBytes; the first is passed whatever its size. 0 means no
// bound. more says whether due events are left behind the last one passed. An event's fields are
// the callee's to keep: its byte slices share one buffer.
func ScanDue(
	r storage.Reader, p base.PartitionID, after base.Position, clockMS int64,
	limit, maxBytes int, fn func(Event) bool,
) (more bool, err error) {
	w, err := newPartition(p).events(r, after, endOf(clockMS))
	if err != nil {
		return false, err
	}
	defer closeInto(&err, w)
	n, size := 0, 0
	for ; w.ok; w.next() {
		if limit > 0 && n == limit {
			return true, nil
		}
		value, err := w.value()
		if err != nil {
			return false, err
		}
		e, err := decodeEvent(w.at, bytes.Clone(value))
		if err != nil {
			return false, err
		}
		if size += e.Weight(); maxBytes > 0 && size > maxBytes && n > 0 {
			return true, nil
		}
		n++
		if !fn(e) {
			w.next()
			return w.ok, nil
		}
	}
	return false, nil
}

// ReadEvent returns the event at a position, pending or due; ok is false if none is
// there.
func ReadEvent(r storage.Reader, p base.PartitionID, pos base.Position) (e Event, ok bool, err error) {
	value, ok, err := r.Get(newPartition(p).eventKey(pos))
	if !ok || err != nil {
		return Event{}, false, err
	}
	e, err = decodeEvent(pos, value)
	return e, err == nil, err
}

// NextDue returns the due time of a partition's first pending event, in milliseconds
// since 1970; ok is false if none is pending.
func NextDue(r storage.Reader, p base.PartitionID, clockMS int64) (dueMS int64, ok bool, err error) {
	w, err := newPartition(p).events(r, endOf(max(clockMS, 0)), endOf(math.MaxInt64))
	if err != nil {
		return 0, false, err
	}
	defer closeInto(&err, w)
	return w.at.DueMS, w.ok, nil
}

// AckedAbove calls fn with a group's acked positions above its cursor, from < position
// ≤ to, in order, until fn returns false.
func AckedAbove(
	r storage.Reader, p base.PartitionID, g base.GroupID, from, to base.Position,
	fn func(base.Position) bool,
) (err error) {
	w, err := newPartition(p).acked(r, g, from, to)
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok; w.next() {
		if !fn(w.at) {
			return nil
		}
	}
	return nil
}

// closeInto closes c and keeps its error if there is none yet.
func closeInto(err *error, c interface{ Close() error }) {
	if e := c.Close(); *err == nil {
		*err = e
	}
}
