package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// GroupStatus is the progress of a group in one partition.
type GroupStatus struct {
	Partition base.Partition
	Group     Group
	Lag       uint64 // number of due events not yet acked or dead-lettered, including those in the retry list
	More      bool   // the scan stopped at maxLag events, so Lag is a lower bound
	OldestMS  int64  // due time of the oldest event not yet acked or dead-lettered; 0 if there is none
}

// maxLag limits how many events Status scans when it computes a group's lag.
const maxLag = 100_000

// Status returns the progress of a group in a partition. The result `ok` is false if the group does
// not exist in that partition. clockMS is the range's replicated current time.
func Status(r storage.Reader, id base.PartitionID, g base.GroupID, clockMS int64) (s GroupStatus, ok bool, err error) {
	p := newPartition(id)
	s.Partition = id.Partition
	s.Group, ok, err = p.readGroup(r, g)
	if err != nil {
		return s, false, err
	}
	if !ok || s.Group.Deleted() {
		return s, false, nil
	}
	s.Lag = uint64(s.Group.Retrying)
	s.OldestMS, err = p.oldest(r, &s.Group, clockMS)
	if err != nil {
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
