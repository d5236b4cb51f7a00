package timeline

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// JobEnd is the sort key of an ended job among all partitions of its topic.
type JobEnd struct {
	MS        int64
	Partition base.Partition
	Position  base.Position
}

// Compare orders ends by time, then by partition, and then by position.
func (e JobEnd) Compare(o JobEnd) int {
	return cmp.Or(cmp.Compare(e.MS, o.MS), cmp.Compare(e.Partition, o.Partition), e.Position.Compare(o.Position))
}

// SucceededQuery requests a page of the jobs that have succeeded in a group, and have a record.
type SucceededQuery struct {
	Group  base.GroupID
	Before JobEnd
	Limit  int // how many ends to examine, including those of other groups and outcomes
	// Expired asks for the jobs that have expired instead. It requires JobHeadersLevel.
	Expired bool
}

// Succeeded is a job that has succeeded.
type Succeeded struct {
	End   JobEnd
	Event Event // After its retention, only its positions and its ID remain, unless the job was long.
}

// SucceededPage is the response to a SucceededQuery. It can be empty although more follows.
type SucceededPage struct {
	Jobs []Succeeded // the newest first
	Next JobEnd      // the Before of the next page; zero if this is the last page
}

// ReadSucceeded answers a query for the partitions [from, to). It merges their keys in indexByEnd,
// and reads only the records of the newest, so its work does not grow with the number of jobs.
func ReadSucceeded(
	r storage.Reader, topic base.TopicID, from, to base.Partition, q *SucceededQuery,
) (page SucceededPage, err error) {
	newest := newestEnds{limit: min(max(q.Limit, 1), MaxPageEvents)}
	groups := map[base.Partition]*Group{}
	for n := from; n < to; n++ {
		p := newPartition(base.PartitionID{Topic: topic, Partition: n})
		g, _, err := p.readGroup(r, q.Group)
		if err != nil {
			return page, err
		}
		if g.Deleted() || g.RecordBytes == 0 {
			continue
		}
		groups[n] = &g
		if err := p.scanEnds(r, q.Before, newest.add); err != nil {
			return page, err
		}
	}
	size := 0
	for _, end := range newest.list {
		if size >= MaxPageBytes {
			return page, nil
		}
		p := newPartition(base.PartitionID{Topic: topic, Partition: end.Partition})
		read, err := page.addIfSelected(r, p, groups[end.Partition], q, end)
		if err != nil {
			return page, err
		}
		size += read
		page.Next = end
	}
	if len(newest.list) < newest.limit {
		page.Next = JobEnd{}
	}
	return page, nil
}

func (q *SucceededQuery) selects(r *jobRecord) bool {
	if q.Expired {
		return r.expired
	}
	return r.outcome == StatusSucceeded
}

// addIfSelected adds the group's job if it has ended at `end`, with the outcome that the query asks
// for. It returns the bytes read.
func (page *SucceededPage) addIfSelected(
	r storage.Reader, p *partition, g *Group, q *SucceededQuery, end JobEnd,
) (int, error) {
	record, err := p.readRecord(r, g.Group, end.Position)
	if err != nil {
		return 0, err
	}
	if record == nil {
		return 0, nil
	}
	size := len(record.result) + len(record.progress)
	if !q.selects(record) || record.endedMS != end.MS {
		return size, nil
	}
	state, err := p.deliveryState(r, g, end.Position)
	if err != nil {
		return size, err
	}
	if state.DeliveryState != Acked { // A replay or a reset has restarted the job.
		return size, nil
	}
	event, err := p.eventOfEnded(r, g.Group, record)
	if err != nil {
		return size, err
	}
	page.Jobs = append(page.Jobs, Succeeded{end, *event})
	return size + event.Weight(), nil
}

// eventOfEnded returns as much of an ended job's event as still exists.
func (p *partition) eventOfEnded(r storage.Reader, g base.GroupID, record *jobRecord) (*Event, error) {
	event, ok, err := ReadEvent(r, p.id, record.position)
	if err != nil || ok {
		return &event, err
	}
	kept, err := p.keptEvent(r, g, record)
	if err != nil || kept != nil {
		return kept, err
	}
	return &Event{Position: record.position, Handle: record.handle, MessageID: record.messageID}, nil
}

// scanEnds passes the ends of all owners' records that precede `before` to fn, the newest first,
// until fn returns false.
func (p *partition) scanEnds(r storage.Reader, before JobEnd, fn func(JobEnd) bool) (err error) {
	prefix := bytes.Clone(p.jobPrefix(noGroup, indexByEnd))
	upper := bytes.Clone(p.recordIndexPrefix(noGroup, indexByEnd, uint64(before.MS)))
	switch {
	case p.id.Partition < before.Partition:
		upper = base.PrefixEnd(upper)
	case p.id.Partition == before.Partition:
		upper = keys.AppendPosition(upper, before.Position)
	}
	it, err := r.NewIter(prefix, upper)
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.Last(); ok; ok = it.Prev() {
		e, valid := decodeTimeEntry(it.Key()[len(prefix):])
		if !valid {
			return fault.New(fault.Corrupt, "key %x of partition %v is not in an index of records", it.Key(), p.id)
		}
		if !fn(JobEnd{e.ms, p.id.Partition, e.position}) {
			break
		}
	}
	return it.Error()
}

// newestEnds keeps the newest of the ends that it is given, in descending order.
type newestEnds struct {
	limit int
	list  []JobEnd
}

// add returns false if the end is too old to be kept.
func (n *newestEnds) add(end JobEnd) bool {
	i, known := slices.BinarySearchFunc(n.list, end, func(a, b JobEnd) int { return b.Compare(a) })
	if i == n.limit {
		return false
	}
	if !known { // Several groups can end their jobs of one event in the same millisecond.
		n.list = slices.Insert(n.list[:min(len(n.list), n.limit-1)], i, end)
	}
	return true
}

// Merge adds the page of other partitions to the same query. It keeps only the jobs of the period
// that both pages cover, and only as many as fit into a page.
func (page *SucceededPage) Merge(other *SucceededPage) {
	if other.Next.Compare(page.Next) > 0 {
		page.Next = other.Next
	}
	jobs := slices.Concat(page.Jobs, other.Jobs)
	jobs = slices.DeleteFunc(jobs, func(j Succeeded) bool { return j.End.Compare(page.Next) < 0 })
	slices.SortFunc(jobs, func(a, b Succeeded) int { return b.End.Compare(a.End) })
	page.Jobs = jobs
	size := 0
	for i := range jobs {
		size += jobs[i].Event.Weight()
		if size >= MaxPageBytes {
			page.Jobs = jobs[:i+1]
			page.Next = jobs[i].End
			return
		}
	}
}
