package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// ResetEffect says what a reset does to a group in a partition. It counts events that are due,
// cancelled ones included.
type ResetEffect struct {
	Partition base.Partition
	Cursor    base.Position // where the group begins anew
	Again     uint64        // events that are settled and come again
	Skipped   uint64        // events that are not settled and do not come any more
}

// GoneMS is above 0 if the group was to begin where retention has deleted events. It is the due
// time of the last of them.
func (e *ResetEffect) GoneMS(to *Start) int64 {
	if to.Rule == StartLatest || to.Behind.Compare(e.Cursor) >= 0 {
		return 0
	}
	return e.Cursor.DueMS
}

// ReadReset says what a reset would do; ok is false if the partition does not have the group.
// clockMS is the range's clock.
func ReadReset(
	r storage.Reader, id base.PartitionID, group base.GroupID, clockMS int64, to *Start,
) (e ResetEffect, ok bool, err error) {
	p := newPartition(id)
	g, ok, err := p.readGroup(r, group)
	if !ok || g.Deleted() || err != nil {
		return e, false, err
	}
	e.Partition = id.Partition
	if e.Cursor, err = p.start(r, clockMS, to); err != nil {
		return e, false, err
	}
	// What stands up to the cursor is settled, and so are the marked events above it; but not those
	// in the retry list.
	low, high := g.Cursor, e.Cursor
	if high.Compare(low) < 0 {
		low, high = high, low
	}
	between, err := p.between(r, clockMS, low, high)
	if err != nil {
		return e, false, err
	}
	again, skipped := 0, 0
	if e.Cursor == low {
		again = between
	} else {
		skipped = between
	}
	err = AckedAbove(r, id, group, g.Cursor, endOf(math.MaxInt64), func(pos base.Position) bool {
		if pos.Compare(e.Cursor) > 0 {
			again++
		} else {
			skipped--
		}
		return true
	})
	if err != nil {
		return e, false, err
	}
	err = ScanRetries(r, id, group, func(entry Retry) bool {
		if entry.Position.Compare(e.Cursor) > 0 {
			again--
		} else {
			skipped++
		}
		return true
	})
	e.Again, e.Skipped = uint64(max(again, 0)), uint64(max(skipped, 0))
	return e, err == nil, err
}

// between counts the due events with after < position ≤ upTo.
func (p *partition) between(r storage.Reader, clockMS int64, after, upTo base.Position) (int, error) {
	meta, _, err := p.readMeta(r)
	if err != nil {
		return 0, err
	}
	c := counter{
		Count:   &Count{Filter: Filter{States: Due | Cancelled}, Exact: true},
		r:       r,
		clockMS: clockMS,
		p:       p,
		steps:   make(steps),
	}
	before, err := c.upTo(&meta, after)
	if err != nil {
		return 0, err
	}
	total, err := c.upTo(&meta, upTo)
	return int(total.Events - before.Events), err
}
