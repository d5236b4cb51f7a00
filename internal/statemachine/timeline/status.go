package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// GroupStatus says how far a group is in a partition.
type GroupStatus struct {
	Partition base.Partition
	Group     Group
	Lag       uint64 // due events that are not settled, those to retry included
	More      bool   // Lag counts only the first ones
	OldestMS  int64  // due time of the first of them; 0 if there is none
}

// maxLag is the most events behind a cursor that a status counts.
const maxLag = 100_000

// Status returns how far a group is; ok is false if the partition does not have it. clockMS is the
// range's clock.
func Status(r storage.Reader, id base.PartitionID, g base.GroupID, clockMS int64) (s GroupStatus, ok bool, err error) {
	p := newPartition(id)
	s.Partition = id.Partition
	if s.Group, ok, err = p.readGroup(r, g); !ok || s.Group.Deleted() || err != nil {
		return s, false, err
	}
	s.Lag = uint64(s.Group.Retrying)
	if s.OldestMS, err = p.oldest(r, &s.Group, clockMS); err != nil {
		return s, false, err
	}
	behind, err := p.events(r, s.Group.Cursor, endOf(clockMS))
	if err != nil {
		return s, false, err
	}
	defer closeInto(&err, behind)
	n := uint64(0)
	for ; behind.ok && n < maxLag; behind.next() {
		n++
	}
	s.More = behind.ok
	s.Lag += n - min(n, uint64(s.Group.Acked))
	return s, true, nil
}

// DeadLetterPage is a part of a group's dead letters in one partition.
type DeadLetterPage struct {
	DeadLetters []DeadLetter
	Next        uint64 // number to go on from; 0: there are no more
}

// ReadDeadLetters returns a group's dead letters from a number on, as many as fit into a page, and
// at most limit if that is above 0.
func ReadDeadLetters(
	r storage.Reader, id base.PartitionID, g base.GroupID, from uint64, limit int,
) (page DeadLetterPage, err error) {
	bytes := 0
	err = ScanDead(r, id, g, from, func(d DeadLetter) bool {
		size := d.Event.Weight() + len(d.Error)
		n := len(page.DeadLetters)
		if n > 0 && (n >= MaxPageEvents || limit > 0 && n >= limit || bytes+size > MaxPageBytes) {
			page.Next = d.Number
			return false
		}
		bytes += size
		page.DeadLetters = append(page.DeadLetters, d)
		return true
	})
	return page, err
}
