package events

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// recordsBytes is the size of a response, unless a single record is larger.
	recordsBytes = 2 << 20
	// recordsLinger is how long a read that has found records waits for the other ranges.
	recordsLinger = 100 * time.Millisecond
	// groupLookupInterval is how often a wait for results looks for its missing group.
	groupLookupInterval = 100 * time.Millisecond
)

// RecordQuery asks for jobs of one group.
type RecordQuery struct {
	Topic, Group string
	Events       []Ref
	Entries      bool // also return steps and signals
	Running      bool // ask the leaders which of the ready jobs are running
	// OnlyEnded omits unfinished jobs. The read then waits up to Wait for the first to end.
	OnlyEnded bool
	Wait      time.Duration
}

// Record is one job in the response to a RecordQuery.
type Record struct {
	timeline.JobView
	Index     int // in RecordQuery.Events
	Partition base.Partition
}

// Records is the response to a RecordQuery.
type Records struct {
	List       []Record
	Incomplete bool // some jobs were not read, because of their size, a split or a slow range
	NowMS      int64
}

// ReadRecords reads jobs from all their ranges at once. An unavailable range fails the call only if
// no other has a job to return. The admission.Call of ctx holds the memory of the result.
func (g *Gateway) ReadRecords(ctx context.Context, q *RecordQuery) (found Records, err error) {
	if err := g.requireRecords(ctx); err != nil {
		return found, err
	}
	waiting, stop := context.WithTimeout(ctx, q.Wait)
	defer stop()
	err = g.onTopic(ctx, q.Topic, func(t *catalogue.Topic) (err error) {
		read := func(group base.GroupID) (Records, error) {
			x := &recordsRead{gateway: g, query: q, topic: t, group: group}
			return x.run(ctx, waiting)
		}
		if cached := g.topics.group(t, q.Group); cached != 0 {
			found, err = read(cached)
			if fault.KindOf(err) != fault.NotFound {
				return err
			}
		}
		group, err := g.awaitGroup(ctx, waiting, t, q.Group)
		if err != nil {
			return err
		}
		g.topics.putGroup(t, q.Group, group)
		found, err = read(group)
		return err
	})
	found.NowMS = g.store.Timestamps().OracleTime()
	return found, err
}

// awaitGroup looks up a group until `waiting` ends. A caller can ask for a result before the first
// worker has created the group.
func (g *Gateway) awaitGroup(ctx, waiting context.Context, t *catalogue.Topic, name string) (base.GroupID, error) {
	for {
		group, err := g.group(ctx, t, name)
		if fault.KindOf(err) != fault.NotFound {
			return group.ID, err
		}
		if current, failed := g.Topic(ctx, t.Name); failed != nil || current.ID != t.ID {
			return 0, err
		}
		select {
		case <-waiting.Done():
			return 0, err
		case <-time.After(groupLookupInterval):
		}
	}
}

// recordsRead is one attempt of ReadRecords.
type recordsRead struct {
	gateway *Gateway
	query   *RecordQuery
	topic   *catalogue.Topic
	group   base.GroupID
}

// rangeRecords is the result of one range.
type rangeRecords struct {
	Records
	err error
}

func (x *recordsRead) run(ctx, waiting context.Context) (all Records, err error) {
	ranges, err := x.byRange(ctx)
	if err != nil {
		return all, err
	}
	var readers sync.WaitGroup
	defer readers.Wait() // A reader must not reserve memory after its call has ended.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	waiting, stopWaiting := context.WithCancel(waiting)
	defer stopWaiting()
	results := make(chan rangeRecords, len(ranges))
	for _, jobs := range ranges {
		readers.Go(func() {
			found, err := x.awaitRange(ctx, waiting, jobs, recordsBytes/len(ranges))
			results <- rangeRecords{found, err}
		})
	}
	var linger <-chan time.Time
	size := 0
	for range ranges {
		var r rangeRecords
		select {
		case r = <-results:
		case <-linger:
			all.Incomplete = true
			return all, nil
		}
		stopWaiting()
		all.Incomplete = all.Incomplete || r.Incomplete || r.err != nil
		err = cmp.Or(err, r.err)
		for _, record := range r.List {
			size += record.Weight()
			if size > recordsBytes && len(all.List) > 0 {
				all.Incomplete = true
				return all, nil
			}
			all.List = append(all.List, record)
		}
		if len(all.List) > 0 && linger == nil {
			linger = time.After(recordsLinger)
		}
	}
	if len(all.List) > 0 {
		return all, nil
	}
	return all, err
}

// byRange returns an empty Record for each job, grouped by range and sorted by partition.
func (x *recordsRead) byRange(ctx context.Context) (ranges [][]Record, err error) {
	jobs := make([]Record, len(x.query.Events))
	for i := range jobs {
		p, err := x.query.Events[i].partition(x.topic)
		if err != nil {
			return nil, err
		}
		jobs[i] = Record{Index: i, Partition: p}
	}
	slices.SortStableFunc(jobs, func(a, b Record) int { return cmp.Compare(a.Partition, b.Partition) })
	parts, err := x.gateway.parts(ctx, x.topic, part{jobs[0].Partition, jobs[len(jobs)-1].Partition + 1})
	for _, p := range parts {
		n := 0
		for n < len(jobs) && jobs[n].Partition < p.to {
			n++
		}
		if n > 0 {
			ranges = append(ranges, jobs[:n])
		}
		jobs = jobs[n:]
	}
	return ranges, err
}

// awaitRange reads the jobs of one range until it has one to return, or `waiting` ends.
func (x *recordsRead) awaitRange(ctx, waiting context.Context, jobs []Record, bytes int) (Records, error) {
	for {
		found, err := x.readRange(ctx, jobs, bytes)
		if err == nil && len(found.List) == 0 && !found.Incomplete {
			if waiting.Err() != nil {
				return found, nil
			}
			byPosition := func(j *Record) timeline.Ref { return timeline.Ref{Position: j.Position} }
			err = x.gateway.router.AwaitJobs(waiting, x.request(jobs, byPosition))
			if err == nil {
				continue
			}
			if waiting.Err() != nil || fault.KindOf(err) == fault.Deadline {
				return found, nil
			}
		}
		if fault.KindOf(err) == fault.WrongRange && len(jobs) > 1 { // The range has split.
			return Records{Incomplete: true}, nil
		}
		return found, err
	}
}

func (x *recordsRead) request(jobs []Record, refOf func(*Record) timeline.Ref) *wire.EventRead {
	q := &timeline.RecordQuery{
		Group: x.group, Entries: x.query.Entries, OnlyEnded: x.query.OnlyEnded,
		Jobs: make([]timeline.JobRef, len(jobs)), NowMS: x.gateway.store.Timestamps().OracleTime(),
	}
	for i := range jobs {
		q.Jobs[i] = timeline.JobRef{Partition: jobs[i].Partition, Ref: refOf(&jobs[i])}
	}
	return &wire.EventRead{Topic: x.topic.ID, From: jobs[0].Partition, To: jobs[len(jobs)-1].Partition + 1, Records: q}
}

// readRange fills in the jobs of one range, and returns those that the query selects.
func (x *recordsRead) readRange(ctx context.Context, jobs []Record, bytes int) (found Records, err error) {
	request := x.request(jobs, func(j *Record) timeline.Ref { return x.query.Events[j.Index].Ref })
	request.Records.Bytes = bytes
	reply, err := x.gateway.router.ReadEvents(ctx, request)
	if err != nil {
		return found, err
	}
	views := reply.Records.Jobs
	if len(views) == 0 {
		return found, groupDeleted(x.query.Group)
	}
	found.Incomplete = len(views) < len(jobs)
	for i := range views {
		j := &jobs[i]
		j.JobView = views[i]
		if x.query.Running && j.Status == timeline.StatusReady {
			if err := x.checkRunning(ctx, j); err != nil {
				return found, err
			}
		}
		if j.Status.Ended() || !x.query.OnlyEnded {
			found.List = append(found.List, *j)
		}
	}
	return found, nil
}

func (x *recordsRead) checkRunning(ctx context.Context, j *Record) error {
	members, err := x.gateway.router.DeliveryStatuses(ctx, &wire.EventRead{
		Topic: x.topic.ID, From: j.Partition, To: j.Partition + 1, Find: &timeline.Ref{Position: j.Position},
	})
	if err == nil && slices.ContainsFunc(members.Flights, func(f wire.Flight) bool { return f.Group == x.group }) {
		j.Status = timeline.StatusRunning
	}
	return err
}
