package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// ReadEvent returns the event at a position, pending or due; ok is false if none is
// there.
func ReadEvent(r storage.Reader, p base.PartitionID, pos base.Position) (e Event, ok bool, err error) {
	value, ok, err := r.Get(newPartition(p).eventKey(pos))
	if err != nil {
		return Event{}, false, err
	}
	if !ok {
		return Event{}, false, nil
	}
	e, err = decodeEvent(pos, value)
	return e, err == nil, err
}

// EventReader is a storage.Reader for looking up many events of one partition, in any order. A
// point lookup opens the engine's files each time, whereas this reader's iterator keeps them open.
// The partition's events must not change until the reader is closed.
type EventReader struct {
	storage.Reader
	lower, upper []byte
	events       storage.Iterator
}

// NewEventReader returns a reader with the contents of r. The caller must close it.
func NewEventReader(r storage.Reader, id base.PartitionID) (*EventReader, error) {
	lower := newPartition(id).eventKey(base.Position{})
	upper := newPartition(id).eventKey(endOf(math.MaxInt64))
	events, err := r.NewIter(lower, upper)
	if err != nil {
		return nil, err
	}
	return &EventReader{Reader: r, lower: lower, upper: upper, events: events}, nil
}

// Get implements storage.Reader.
func (r *EventReader) Get(key []byte) (value []byte, ok bool, err error) {
	if bytes.Compare(key, r.lower) < 0 || bytes.Compare(key, r.upper) >= 0 {
		return r.Reader.Get(key)
	}
	if !r.events.SeekPrefixGE(key) || !bytes.Equal(r.events.Key(), key) {
		return nil, false, r.events.Error()
	}
	value, err = r.events.Value()
	return bytes.Clone(value), err == nil, err
}

// Close releases the iterator.
func (r *EventReader) Close() error { return r.events.Close() }
