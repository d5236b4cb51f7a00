package events

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxErrorGroups limits the memory of a count. A page ends before it would have more groups, so
// many rare errors cannot hide a frequent one that follows them.
const maxErrorGroups = 500

// ErrorGroup counts the jobs whose last errors have the same pattern.
type ErrorGroup struct {
	Jobs         uint64
	Example      string // the most recent of the errors
	LastFailedMS int64
}

// JobCounts counts the jobs of one page.
type JobCounts struct {
	Jobs    uint64
	Snoozed uint64                 // a part of Jobs
	Errors  map[string]*ErrorGroup // by pattern
	Next    *JobMark               // nil after the last page
}

// CountJobs counts one page of the selected jobs, and optionally groups them by error.
func (g Groups) CountJobs(ctx context.Context, q *JobQuery, byError bool) (c JobCounts, err error) {
	if !byError && q.suitsTally() && g.mayTally(&q.From) {
		return g.tallyJobs(ctx, q)
	}
	c.Errors = map[string]*ErrorGroup{}
	c.Next, err = g.Jobs(ctx, q, func(j *Job) bool {
		if byError && !c.addError(j) {
			return false
		}
		c.Jobs++
		if j.State == JobSnoozed {
			c.Snoozed++
		}
		return true
	})
	return c, err
}

// addError counts a job's error. It returns false if that would need one group too many.
func (c *JobCounts) addError(j *Job) bool {
	pattern := appendErrorPattern(make([]byte, 0, 128), j.Error) // Only a new group allocates.
	group := c.Errors[string(pattern)]
	if group == nil {
		if len(c.Errors) == maxErrorGroups {
			return false
		}
		group = new(ErrorGroup)
		c.Errors[string(pattern)] = group
	}
	group.Jobs++
	if j.FailedMS >= group.LastFailedMS {
		group.Example, group.LastFailedMS = j.Error, j.FailedMS
	}
	return true
}

// suitsTally reports whether a tally can count the selected jobs. It cannot tell a backoff from a
// snooze, and the leaders count the running jobs alone without a pass over the ready ones.
func (s *Selector) suitsTally() bool {
	filtersEvents := !s.Event.All() || s.Event.FromMS != 0 || s.Event.ToMS != 0
	if filtersEvents || s.filtersFailures() || s.Number != nil || s.BlocksKey {
		return false
	}
	if s.has(JobBackoff) || s.has(JobSnoozed) {
		return false
	}
	return s.has(JobPending) || s.has(JobReady) || s.has(JobDead)
}

// mayTally keeps a count to the method with which it began, even if the level has risen since.
func (g Groups) mayTally(from *JobMark) bool {
	if from.Topic != 0 {
		return from.Source == sourceTally
	}
	return g.store.Level() >= timeline.TallyLevel
}

// tallyJobs counts one page of the selected jobs without listing them.
func (g Groups) tallyJobs(ctx context.Context, q *JobQuery) (JobCounts, error) {
	// The token may come from a node that has learned the level before this one.
	if err := g.router.AwaitLevel(ctx, timeline.TallyLevel, "this count's page token"); err != nil {
		return JobCounts{}, err
	}
	l := jobListing{Groups: g, query: q, sources: []JobSource{sourceTally}, at: q.From}
	next, err := l.page(ctx)
	return JobCounts{Jobs: l.tallied, Next: next}, err
}

// readTally counts one page of the current partition's range.
func (l *jobListing) readTally(ctx context.Context, t *catalogue.Topic, end base.Partition) error {
	parts, err := l.parts(ctx, t, part{l.at.Partition, end})
	if err != nil {
		return err
	}
	page, err := l.tallyPage(ctx, parts[0])
	if fault.KindOf(err) == fault.WrongRange { // the range has split, and the router has the new route
		return nil
	}
	if err != nil {
		return err
	}
	counts := map[JobState]uint64{
		JobPending: page.Pending, JobReady: page.Ready, JobRunning: page.Running, JobDead: page.Dead,
	}
	for state, n := range counts {
		if l.query.has(state) {
			l.tallied += n
		}
	}
	l.at.setTallyMark(page.Next)
	return nil
}

func (l *jobListing) tallyPage(ctx context.Context, p part) (*timeline.TallyPage, error) {
	now, err := l.router.FreshTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	q := &timeline.TallyQuery{
		Group: l.at.Group, NowMS: now.Millis(), From: l.at.tallyMark(), Bytes: tallyBytes,
		OnlyTotals: !l.query.has(JobReady) && !l.query.has(JobRunning),
	}
	if !q.OnlyTotals {
		q.Running, err = l.runningIn(ctx, l.at.Topic, l.at.Group, p)
		if err != nil {
			return nil, err
		}
	}
	reply, err := l.router.ReadEvents(ctx, &wire.EventRead{Topic: l.at.Topic, From: p.from, To: p.to, Tally: q})
	if err != nil {
		return nil, err
	}
	return reply.Tally, nil
}

// tallyMark returns the progress of sourceTally. Within a retry list, Number is one more than the
// retry time of the entry at After. Otherwise it is 0, and After is the position of an event.
func (m *JobMark) tallyMark() timeline.TallyMark {
	if m.Number == 0 {
		return timeline.TallyMark{Partition: m.Partition, Event: m.After}
	}
	turn := timeline.RetryTurn{NotBeforeMS: int64(m.Number - 1), Position: m.After}
	return timeline.TallyMark{Partition: m.Partition, Retry: turn}
}

func (m *JobMark) setTallyMark(next timeline.TallyMark) {
	m.Partition = next.Partition
	m.After = next.Event
	m.Number = 0
	inRetryList := next.Event == (base.Position{}) && next.Retry != (timeline.RetryTurn{})
	if inRetryList {
		m.After = next.Retry.Position
		m.Number = uint64(next.Retry.NotBeforeMS) + 1
	}
}
