package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Sum holds the totals of a set of events.
type Sum struct {
	Events  uint64
	Bytes   uint64 // total size of the encoded events
	Indexed uint64 // upper bound on how many of the events are indexed by ordering key or as rescheduled
}

func (s *Sum) add(t Sum) {
	s.Events += t.Events
	s.Bytes += t.Bytes
	s.Indexed += t.Indexed
}

// sub subtracts the totals t from s. Every event that t counts must also be counted in s.
func (s *Sum) sub(t Sum) {
	s.Events -= t.Events
	s.Bytes -= t.Bytes
	s.Indexed -= t.Indexed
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
	if err != nil {
		return Stats{}, false, err
	}
	if !ok {
		return Stats{}, false, nil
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

// LiveBytes returns the total encoded size of the events in the partitions of span. It reads only
// the meta record of each partition.
func LiveBytes(r storage.Reader, span base.Span) (n uint64, err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyPartition, span))
	if err != nil {
		return 0, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return 0, err
		}
		meta, err := decodeMeta(base.PartitionID{}, value)
		if err != nil {
			return 0, err
		}
		n += meta.Bytes
	}
	return n, it.Error()
}

// partitions calls fn for each partition in span that has a metadata record. It stops at the first
// error.
func partitions(r storage.Reader, span base.Span, fn func(base.PartitionID) error) (err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyPartition, span))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		_, logical, _, err := keys.Decode(it.Key())
		if err != nil {
			return err
		}
		id, err := keys.DecodePartition(logical)
		if err != nil {
			return err
		}
		if err := fn(id); err != nil {
			return err
		}
	}
	return it.Error()
}
