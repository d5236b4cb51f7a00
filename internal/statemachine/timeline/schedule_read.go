package timeline

import (
	"bytes"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// ScheduleQuery selects one schedule, or one page of a listing in the order of the names.
type ScheduleQuery struct {
	Name string // the schedule to return; in a listing, the page starts after this name
	// Limit is the size of the page, or 0 to return the one schedule Name. A listing omits the
	// headers and payloads.
	Limit int
}

// MaxSchedulePage is the largest value of ScheduleQuery.Limit that a range honours.
const MaxSchedulePage = 500

// FoundSchedule is a schedule together with the time of its first pending run.
type FoundSchedule struct {
	Schedule
	// PendingMS is the due time of that run, which differs from PlannedMS if a user has moved it.
	// It is 0 if no run is pending.
	PendingMS int64
}

// ReadSchedules runs a query on the partitions [from, to) of a topic.
func ReadSchedules(
	r storage.Reader, topic base.TopicID, from, to base.Partition, clockMS int64, q *ScheduleQuery,
) (list []FoundSchedule, err error) {
	type entry struct {
		name string
		in   base.Partition
	}
	page := []entry{{q.Name, from}}
	limit := min(q.Limit, MaxSchedulePage)
	if limit > 0 {
		page = nil
	}
	for n := from; n < to && limit > 0; n++ {
		// Once the page is full, only the names before its last one can still enter it.
		before := ""
		if len(page) == limit {
			before = page[limit-1].name
		}
		names, err := newPartition(base.PartitionID{Topic: topic, Partition: n}).scheduleNames(r, q.Name, before, limit)
		if err != nil {
			return nil, err
		}
		for _, name := range names {
			page = append(page, entry{name, n})
		}
		slices.SortFunc(page, func(a, b entry) int { return strings.Compare(a.name, b.name) })
		page = page[:min(len(page), limit)]
	}
	for _, e := range page {
		s, ok, err := newPartition(base.PartitionID{Topic: topic, Partition: e.in}).findSchedule(r, clockMS, e.name)
		if err != nil {
			return nil, err
		}
		if limit > 0 {
			s.Headers = nil
			s.Payload = nil
		}
		if ok {
			list = append(list, s)
		}
	}
	return list, nil
}

// scheduleNames returns up to `limit` names of schedules between two names, both exclusive. An
// empty `before` means no upper bound.
func (p *partition) scheduleNames(r storage.Reader, after, before string, limit int) (names []string, err error) {
	prefix := bytes.Clone(p.scheduleKey(""))
	upper := base.PrefixEnd(prefix)
	if before != "" {
		upper = bytes.Clone(p.scheduleKey(before))
	}
	it, err := r.NewIter(bytes.Clone(p.scheduleKey(after+"\x00")), upper)
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok && len(names) < limit; ok = it.Next() {
		names = append(names, string(it.Key()[len(prefix):]))
	}
	return names, it.Error()
}

func (p *partition) findSchedule(r storage.Reader, clockMS int64, name string) (s FoundSchedule, ok bool, err error) {
	s.Schedule, ok, err = p.readSchedule(r, name)
	if err != nil {
		return s, false, err
	}
	if !ok {
		return s, false, nil
	}
	for _, handle := range s.handles() {
		pos, value, _, err := p.find(r, clockMS, &Ref{Position: handle})
		if err != nil {
			return s, false, err
		}
		if value != nil && pos.DueMS > clockMS && (s.PendingMS == 0 || pos.DueMS < s.PendingMS) {
			s.PendingMS = pos.DueMS
		}
	}
	return s, true, nil
}
