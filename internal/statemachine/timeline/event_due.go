package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// MaxDueMS is the maximum due time, in Unix milliseconds. A range's replicated clock cannot advance
// beyond it.
var MaxDueMS = base.MaxTimestamp.Millis()

// dueMS returns the due time of a new event. It raises a requested time in the past to clockMS, the
// range's replicated current time, because events must never be inserted in the past (E3). The
// result is at least 1. Due time 0 is reserved for the zero position, which sorts before every
// event.
func dueMS(clockMS int64, e *NewEvent) int64 {
	switch {
	case e.DueMS != 0:
		return max(e.DueMS, clockMS, 1)
	case e.DelayMS > 0:
		return max(clockMS+e.DelayMS, 1)
	}
	return max(clockMS, 1)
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
		size += e.Weight()
		if maxBytes > 0 && size > maxBytes && n > 0 {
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
