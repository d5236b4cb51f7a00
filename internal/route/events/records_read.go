package events

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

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
	// maxParallelFlightChecks limits the concurrent requests that one page sends to its leader.
	maxParallelFlightChecks = 32
)

// RecordQuery asks for jobs of one group.
type RecordQuery struct {
	Topic, Group string
	Events       []Ref
	Entries      bool // also return steps and signals
	Running      bool // ask the leaders which of the ready jobs are running
	Explain      bool // also return attempts, and why jobs wait; requires Running
	CountSignals bool
	// ExactTime makes Records.NowMS a time between the call and the read, instead of an estimate.
	// A workflow then neither ends a sleep early, nor times out despite an acknowledged signal.
	ExactTime bool
	// OnlyEnded omits unfinished jobs. The read then waits up to Wait for the first to end.
	OnlyEnded bool
	Wait      time.Duration
	// AwaitAttempts reports a cancelled job as running while a member holds its delivery. No watch
	// reports the end of such a delivery, so Wait must be 0.
	AwaitAttempts bool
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
	var now base.Timestamp
	if q.ExactTime {
		now, err = g.router.FreshTimestamp(ctx)
		if err != nil {
			return found, err
		}
	}
	x := newRecordsRead(g, q)
	if q.Explain {
		x.attempts, err = g.supportsAttempts(ctx)
		if err != nil {
			return found, err
		}
	}
	err = x.onGroup(ctx, func(waiting context.Context) (err error) {
		found, err = x.run(ctx, waiting, x.jobs, recordsBytes)
		return err
	})
	found.NowMS = cmp.Or(now.Millis(), g.store.Timestamps().OracleTime())
	return found, err
}

// recordsRead is the state of one RecordQuery.
type recordsRead struct {
	gateway *Gateway
	query   *RecordQuery
	jobs    []*queriedJob // in the query's order
	// keepAlive is called whenever the cluster has responded during a wait.
	keepAlive func() error
	attempts  bool // the query has Explain, and all nodes support that

	// onGroup sets these fields for each attempt.
	topic *catalogue.Topic
	group base.GroupID
}

// queriedJob is one job of a RecordQuery. Only the goroutine of its range changes it.
type queriedJob struct {
	index     int // in RecordQuery.Events
	partition base.Partition
	position  base.Position // as of the last read
	sent      bool          // StreamEndedJobs has sent it
}

func newRecordsRead(g *Gateway, q *RecordQuery) *recordsRead {
	x := &recordsRead{gateway: g, query: q, keepAlive: func() error { return nil }}
	for i := range q.Events {
		x.jobs = append(x.jobs, &queriedJob{index: i})
	}
	return x
}

// onGroup resolves the query's topic and group, and calls `read` with a context that ends with the
// query's wait. It calls it again if a cached ID was stale.
func (x *recordsRead) onGroup(ctx context.Context, read func(waiting context.Context) error) error {
	g, q := x.gateway, x.query
	// The router would report a deadline early, and with the error of an unavailable range.
	waiting, stop := context.WithCancel(ctx)
	defer stop()
	if q.Wait == 0 {
		stop()
	} else {
		defer time.AfterFunc(q.Wait, stop).Stop()
	}
	return g.onTopic(ctx, q.Topic, func(t *catalogue.Topic) (err error) {
		x.topic, x.group = t, g.topics.group(t, q.Group)
		if x.group != 0 {
			if err := read(waiting); fault.KindOf(err) != fault.NotFound {
				return err
			}
		}
		x.group, err = x.awaitGroup(ctx, waiting)
		if err != nil {
			return err
		}
		g.topics.putGroup(t, q.Group, x.group)
		return read(waiting)
	})
}

// awaitGroup looks up the group until `waiting` ends. A caller can ask for a result before the
// first worker has created the group.
func (x *recordsRead) awaitGroup(ctx, waiting context.Context) (base.GroupID, error) {
	g, t := x.gateway, x.topic
	for {
		group, err := g.group(ctx, t, x.query.Group)
		if fault.KindOf(err) != fault.NotFound {
			return group.ID, err
		}
		if current, failed := g.Topic(ctx, t.Name); failed != nil || current.ID != t.ID {
			return 0, err
		}
		if err := x.keepAlive(); err != nil {
			return 0, err
		}
		select {
		case <-waiting.Done():
			return 0, err
		case <-time.After(groupLookupInterval):
		}
	}
}

// rangeRecords is the result of one range.
type rangeRecords struct {
	Records
	err error
}

// run reads some jobs, whose pages have about `bytes` in all.
func (x *recordsRead) run(ctx, waiting context.Context, jobs []*queriedJob, bytes int) (all Records, err error) {
	ranges, err := x.byRange(ctx, jobs)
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
			found, err := x.awaitRange(ctx, waiting, jobs, bytes/len(ranges))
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

// byRange returns the jobs grouped by range and sorted by partition.
func (x *recordsRead) byRange(ctx context.Context, jobs []*queriedJob) (ranges [][]*queriedJob, err error) {
	for _, j := range jobs {
		j.partition, err = x.query.Events[j.index].partition(x.topic)
		if err != nil {
			return nil, err
		}
	}
	byPartition := func(a, b *queriedJob) int { return cmp.Compare(a.partition, b.partition) }
	jobs = slices.SortedStableFunc(slices.Values(jobs), byPartition)
	parts, err := x.gateway.parts(ctx, x.topic, partitionsOf(jobs))
	for _, p := range parts {
		n := 0
		for n < len(jobs) && jobs[n].partition < p.to {
			n++
		}
		if n > 0 {
			ranges = append(ranges, jobs[:n])
		}
		jobs = jobs[n:]
	}
	return ranges, err
}

// bareRefs returns the jobs' references that are not resolved yet. The reader of a range resolves
// its own, so that a slow search does not delay the other ranges. It then groups its jobs again.
func (x *recordsRead) bareRefs(jobs []*queriedJob) (refs []*Ref) {
	for _, j := range jobs {
		if ref := &x.query.Events[j.index]; ref.isBare() {
			refs = append(refs, ref)
		}
	}
	return refs
}

// partitionsOf returns the partitions from the first to the last of some sorted jobs.
func partitionsOf(jobs []*queriedJob) part {
	return part{jobs[0].partition, jobs[len(jobs)-1].partition + 1}
}

// hasSplit reports whether err means that some sorted jobs are no longer in one range.
func hasSplit(err error, jobs []*queriedJob) bool {
	return fault.KindOf(err) == fault.WrongRange && jobs[0].partition != jobs[len(jobs)-1].partition
}

// awaitRange reads the jobs of one range until it has one to return, or `waiting` ends.
func (x *recordsRead) awaitRange(ctx, waiting context.Context, jobs []*queriedJob, bytes int) (Records, error) {
	if refs := x.bareRefs(jobs); len(refs) > 0 {
		if err := x.gateway.resolve(ctx, x.topic, refs...); err != nil {
			return Records{}, err
		}
		return x.run(ctx, waiting, jobs, bytes)
	}
	for {
		found, unread, err := x.readRange(ctx, jobs, bytes)
		if err == nil && len(found) == 0 && len(unread) == 0 {
			if waiting.Err() != nil {
				return Records{}, nil
			}
			_, err = x.gateway.router.WatchJobs(waiting, x.watchRequest(jobs))
			if err == nil {
				continue
			}
			if waiting.Err() != nil || fault.KindOf(err) == fault.Deadline {
				return Records{}, nil
			}
		}
		if hasSplit(err, jobs) {
			return Records{Incomplete: true}, nil
		}
		return Records{List: found, Incomplete: len(unread) > 0}, err
	}
}

// watchRequest names jobs of one range by the positions that readRange has found.
func (x *recordsRead) watchRequest(jobs []*queriedJob) *wire.WatchJobs {
	refs := make([]timeline.JobRef, len(jobs))
	for i, j := range jobs {
		refs[i] = timeline.JobRef{Partition: j.partition, Ref: timeline.Ref{Position: j.position}}
	}
	p := partitionsOf(jobs)
	return &wire.WatchJobs{Topic: x.topic.ID, Group: x.group, From: p.from, To: p.to, Jobs: refs}
}

func (x *recordsRead) readRequest(jobs []*queriedJob, bytes int) *wire.EventRead {
	q := &timeline.RecordQuery{
		Group: x.group, Entries: x.query.Entries, OnlyEnded: x.query.OnlyEnded, Bytes: bytes,
		Jobs: make([]timeline.JobRef, len(jobs)), NowMS: x.gateway.store.Timestamps().OracleTime(),
		CountSignals: x.query.CountSignals, Attempts: x.attempts,
		Lapses: x.gateway.store.Level() >= timeline.JobHeadersLevel,
	}
	for i, j := range jobs {
		q.Jobs[i] = timeline.JobRef{Partition: j.partition, Ref: x.query.Events[j.index].local()}
	}
	p := partitionsOf(jobs)
	return &wire.EventRead{Topic: x.topic.ID, From: p.from, To: p.to, Records: q}
}

// readRange reads a page of one range's jobs. It returns those that the query selects, and the jobs
// after the page.
func (x *recordsRead) readRange(
	ctx context.Context, jobs []*queriedJob, bytes int,
) (found []Record, unread []*queriedJob, err error) {
	request := x.readRequest(jobs, bytes)
	reply, err := x.gateway.router.ReadEvents(ctx, request)
	if err != nil {
		return nil, nil, err
	}
	views := reply.Records.Jobs
	if len(views) == 0 {
		return nil, nil, catalogue.GroupDeleted(x.query.Group)
	}
	if err := x.markRunning(ctx, jobs, views); err != nil {
		return nil, nil, err
	}
	for i, view := range views {
		jobs[i].position = view.Position
		if request.Records.Selects(&view) {
			found = append(found, Record{JobView: view, Index: jobs[i].index, Partition: jobs[i].partition})
		}
	}
	unread = jobs[len(views):]
	if x.query.AwaitAttempts && len(found) == 0 && len(unread) > 0 {
		// Running jobs have filled the page, and would also fill the caller's next one.
		return x.readRange(ctx, unread, bytes)
	}
	return found, unread, nil
}

// markRunning corrects the statuses of a page's jobs that are in flight, if the query asks for
// that. Only the leader knows them.
func (x *recordsRead) markRunning(ctx context.Context, jobs []*queriedJob, views []timeline.JobView) error {
	if !x.query.Running && !x.query.AwaitAttempts {
		return nil
	}
	checks, ctx := errgroup.WithContext(ctx)
	checks.SetLimit(maxParallelFlightChecks)
	for i := range views {
		if x.query.Explain {
			views[i].WaitsFor = views[i].Status.WaitReason()
		}
		if x.query.mayBeRunning(views[i].Status) {
			checks.Go(func() error { return x.checkRunning(ctx, jobs[i].partition, &views[i]) })
		}
	}
	return checks.Wait()
}

func (q *RecordQuery) mayBeRunning(stored timeline.JobStatus) bool {
	return (q.Running && stored == timeline.StatusReady) || (q.AwaitAttempts && stored == timeline.StatusCancelled)
}

func (x *recordsRead) checkRunning(ctx context.Context, p base.Partition, j *timeline.JobView) error {
	if x.attempts {
		return x.explain(ctx, p, j)
	}
	members, err := x.gateway.router.DeliveryStatuses(ctx, &wire.EventRead{
		Topic: x.topic.ID, From: p, To: p + 1, Find: &timeline.Ref{Position: j.Position},
	})
	if err == nil && slices.ContainsFunc(members.Flights, func(f wire.Flight) bool { return f.Group == x.group }) {
		j.Status = timeline.StatusRunning
	}
	return err
}
