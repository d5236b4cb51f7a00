package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Sum holds the totals of a set of events.
type Sum struct {
	Events  uint64
	Bytes   uint64 // total size of the encoded events
	Indexed uint64 // upper bound on how many of the events are indexed by ordering key or as rescheduled
}

func (s *Sum) add(t Sum) {
	s.Events, s.Bytes, s.Indexed = s.Events+t.Events, s.Bytes+t.Bytes, s.Indexed+t.Indexed
}

// sub subtracts the totals t from s. Every event that t counts must also be counted in s.
func (s *Sum) sub(t Sum) {
	s.Events, s.Bytes, s.Indexed = s.Events-t.Events, s.Bytes-t.Bytes, s.Indexed-t.Indexed
}

// Stats holds the counters of one partition. It is stored as the partition's metadata record.
type Stats struct {
	NextSeq uint64        // sequence number for the next event
	Sum                   // totals of all stored events, both pending and due
	Gone    Sum           // totals of the events that retention has deleted
	Floor   base.Position // retention has deleted all events up to this position
	Minute  uint64        // when old request records and message IDs were last purged, in minutes since 1970
	Buckets buckets       // which storage buckets might hold this partition's message IDs (for deduplication)

	SignalBytes uint64 // total size of the signals of all events
}

func (p *partition) readMeta(r storage.Reader) (Stats, bool, error) {
	value, ok, err := r.Get(p.metaKey())
	if !ok || err != nil {
		return Stats{}, false, err
	}
	s, err := decodeMeta(p.id, value)
	return s, err == nil, err
}

// ReadNextSeqs returns the sequence number that the next event gets, for each of the partitions
// [from, to) of a topic.
func ReadNextSeqs(r storage.Reader, t base.TopicID, from, to base.Partition) (next []uint64, err error) {
	for p := from; p < to; p++ {
		meta, _, err := newPartition(base.PartitionID{Topic: t, Partition: p}).readMeta(r)
		if err != nil {
			return nil, err
		}
		next = append(next, meta.NextSeq)
	}
	return next, nil
}

// firstUnder finds the first key that starts with the given prefix, and returns the rest of that
// key. It returns nil if there is no such key.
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

// ReadGroup returns the record of consumer group g in partition p. The second result is false if
// the group does not exist there or was deleted.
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

// ScanDue calls fn, in order, for a partition's due events, starting after the given position.
// clockMS is the range clock. The scan stops when:
//   - fn returns false;
//   - the number of events reaches limit; or
//   - the next event would bring the total Event.Weight above maxBytes. The first event is exempt
//     from this rule.
//
// A limit or maxBytes of 0 means no limit. The result reports whether more due events remain. fn
// may retain the event, whose byte slices share one buffer.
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

// NextDue returns the time at which the partition's next pending event falls due, in ms since 1970.
// The second result is false if no event is pending.
func NextDue(r storage.Reader, p base.PartitionID, clockMS int64) (dueMS int64, ok bool, err error) {
	w, err := newPartition(p).events(r, endOf(max(clockMS, 0)), endOf(math.MaxInt64))
	if err != nil {
		return 0, false, err
	}
	defer closeInto(&err, w)
	return w.at.DueMS, w.ok, nil
}

// AckedAbove passes fn the positions in (from, to] that the group has acked out of order. An ack is
// out of order if its event lies beyond the group's cursor. The positions come in ascending order,
// and the scan stops when fn returns false.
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

// closeInto closes c, and stores the error of Close in *err unless *err is already set.
func closeInto(err *error, c interface{ Close() error }) {
	if e := c.Close(); *err == nil {
		*err = e
	}
}
