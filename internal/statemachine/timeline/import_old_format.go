package timeline

import "github.com/almanacdb/almanac/internal/core/base"

// Import writes one partition while a data directory is converted from an earlier format. It
// assumes that no event in the partition has ever been rescheduled, cancelled or deleted.
type Import struct {
	p       *partition
	clockMS int64
	meta    Stats
	set     func(key, value []byte) error
}

// NewImport starts the import of a partition. It takes these arguments:
//   - `next` is the sequence number for the partition's next event.
//   - `clock` is the range's replicated current time.
//   - `set` is a function that writes one record.
func NewImport(id base.PartitionID, next uint64, clock base.Timestamp, set func(key, value []byte) error) *Import {
	return &Import{p: newPartition(id), clockMS: clock.Millis(), meta: Stats{NextSeq: next}, set: set}
}

// Event imports one event, at the position e.Position. If the event has a message ID and is not due
// yet, the method also writes a deduplication entry for the ID. That entry expires at the event's
// due time.
func (i *Import) Event(e *Event) error {
	value := appendEvent(nil, e)
	i.meta.add(Sum{Events: 1, Bytes: uint64(len(value))})
	if err := i.set(i.p.eventKey(e.Position), value); err != nil {
		return err
	}
	if e.MessageID == "" || e.Position.DueMS <= i.clockMS {
		return nil
	}
	in := bucketFor(i.clockMS, e.Position.DueMS)
	i.meta.Buckets.add(in)
	return i.set(i.p.idKey(in, jobName{id: e.MessageID}),
		appendID(nil, &takenID{freeMS: e.Position.DueMS, located: located{e.Position, e.Handle}}))
}

// Close writes the partition's meta record.
func (i *Import) Close() error { return i.set(i.p.metaKey(), appendMeta(nil, &i.meta)) }

// EncodeGroup encodes an imported consumer group as a stored record.
func EncodeGroup(g *Group) []byte { return appendGroup(nil, g) }
