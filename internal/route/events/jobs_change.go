package events

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// JobAction is the kind of a bulk change.
type JobAction uint8

// These are the bulk changes. They have the numbers of almanacv1.JobAction.
const (
	ActionRetry JobAction = iota + 1
	ActionCancel
	ActionPurge
)

// JobChange requests one batch of a bulk change.
type JobChange struct {
	JobQuery
	Action JobAction
	DryRun bool
	Force  bool // a cancel ends started workflows without their cleanup
	Rate   int  // the maximum number of changed jobs per second; 0 means no limit
	// Rewind, if set, makes a retry discard the end of each workflow's history.
	Rewind *history.Rewind
	// Event, if set, is the only job to rewind. The selector is then ignored.
	Event *Ref
}

// JobsChanged is the result of one batch.
type JobsChanged struct {
	Changed    uint64
	Cancelling uint64            // the started workflows that were asked to cancel; a dry run counts them as changed
	Left       map[string]uint64 // the matching jobs that were left alone, by reason
	Next       *JobMark          // nil after the last batch
	Start      *JobMark          // for a dry run: where the change of the counted jobs begins

	// Only a rewind has these fields.
	Discarded []string            // the calls with effects that the changed jobs have lost
	Timers    []DiscardedTimer    // the timers among those
	LeftCalls map[string][]string // the calls because of which jobs were left alone, by reason
}

// Besides its state, these are the reasons to leave a job alone. They are part of the API.
const (
	leftCancelled = "cancelled"
	leftChanged   = "changed"
	leftGone      = "gone"
	leftListFull  = "retry_list_full"
)

// maxParallelChanges is the maximum number of concurrent commands of a batch.
const maxParallelChanges = 64

// ChangeJobs retries, cancels or purges one batch of the selected jobs.
func (g Groups) ChangeJobs(ctx context.Context, c *JobChange) (JobsChanged, error) {
	b := jobBatch{change: c, result: JobsChanged{Left: map[string]uint64{}, LeftCalls: map[string][]string{}}}
	if c.Event != nil {
		err := g.rewindJob(ctx, c, *c.Event, &b.result)
		return b.result, err
	}
	query := c.JobQuery
	if c.Action == ActionCancel && !c.only(JobDead) {
		// The result also reports the jobs that will still run because their state is not selected.
		query.States = slices.Concat(c.States, unfinishedStates)
	}
	sources := query.sources()
	if c.freesKeys() {
		sources = slices.Insert(sources, 0, sourceFollowers)
	}
	if c.redrivesFirst() {
		sources = []JobSource{sourceDead, sourceUnfinished}
	}
	b.jobListing = jobListing{Groups: g, query: &query, sources: sources, at: c.From, take: b.add}
	if err := b.setCutoff(ctx); err != nil {
		return JobsChanged{}, err
	}
	next, err := b.page(ctx)
	if err != nil {
		return JobsChanged{}, err
	}
	b.result.Next = next
	if c.DryRun {
		b.result.Start = b.startMark()
	}
	err = b.apply(ctx)
	if err == nil && c.Rate > 0 && next != nil {
		end := b.began.Add(time.Duration(b.size()) * time.Second / time.Duration(c.Rate))
		err = sleep(ctx, end.Sub(g.store.Clock().Mono()))
	}
	if b.result.Changed+b.result.Cancelling > 0 && !c.DryRun {
		err = fault.Partial(err, "some of the jobs were changed", c.repeatRemedy())
	}
	return b.result, err
}

func (c *JobChange) repeatRemedy() string {
	if c.Rewind != nil {
		return "check with a dry run before you repeat the request, because a rewound job can match again"
	}
	return "repeat the request"
}

// freesKeys reports whether a change may cancel both a job that holds an ordering key, and the
// ready jobs behind it. A first pass then cancels those, because they would start once the key is
// free.
func (c *JobChange) freesKeys() bool {
	return c.Action == ActionCancel && c.has(JobReady) && (c.has(JobRunning) || c.has(JobBackoff) || c.has(JobSnoozed))
}

// redrivesFirst reports whether a retry takes the dead jobs before those in backoff, which would
// overtake them in an ordered group. With further states, it would meet the redriven jobs again.
func (c *JobChange) redrivesFirst() bool {
	return c.Action == ActionRetry && len(c.States) == 2 && c.has(JobDead) && c.has(JobBackoff)
}

// jobBatch collects jobs of one partition and source from a listing, and then changes them.
type jobBatch struct {
	jobListing
	change *JobChange

	source    JobSource
	partition base.PartitionID
	cancels   []timeline.Ref
	letters   []uint64        // the numbers of the dead letters to redrive or purge
	waiting   []base.Position // the jobs whose backoff or snooze ends
	rewinds   []base.Position

	mu     sync.Mutex // guards result while commands are in flight
	result JobsChanged
}

func (b *jobBatch) size() int {
	return len(b.cancels) + len(b.letters) + len(b.waiting) + len(b.rewinds)
}

func (b *jobBatch) maxSize() int {
	size := maxRedriveBatch
	if b.change.Rewind != nil {
		size = maxRewindBatch
	}
	if b.change.Rate > 0 {
		return min(max(b.change.Rate/10, 1), size)
	}
	return size
}

// setCutoff makes a change end, even if jobs keep arriving or the retried ones die again.
func (b *jobBatch) setCutoff(ctx context.Context) error {
	if b.at.EndMS != 0 {
		return nil
	}
	present, wait, err := b.boundToPresent(ctx, &DeadLetterSelection{})
	if err != nil {
		return err
	}
	b.at.EndMS = present.BeforeMS
	return sleep(ctx, wait)
}

func (b *jobBatch) afterCutoff(j *Job) bool {
	if j.State == JobDead && b.change.Action != ActionCancel {
		return j.FailedMS >= b.at.EndMS
	}
	if b.change.redrivesFirst() && j.FailedMS >= b.at.EndMS { // It may have been redriven already.
		return true
	}
	// The revision of a rescheduled event does not show when it was published.
	return j.Event.Revision.Millis() >= b.at.EndMS && j.Event.Handle == j.Event.Position
}

// startMark returns the beginning of this listing, with the same cutoff.
func (b *jobBatch) startMark() *JobMark {
	m := &JobMark{
		Topic: b.at.Topic, Group: b.at.Group, Source: b.sources[0],
		EndMS: b.at.EndMS, Previewed: true,
	}
	if b.query.Partition != nil {
		m.Partition = *b.query.Partition
	}
	return m
}

// mayHaveEntered reports whether a matching job may have begun to match at or after a time. A job
// has no history, so this relies on the times of its latest transitions.
func (s *Selector) mayHaveEntered(j *Job, sinceMS int64) bool {
	if j.Event.Revision.Millis() >= sinceMS { // it was rescheduled, and may be new
		return true
	}
	if j.State == JobPending {
		return false
	}
	if j.Event.Position.DueMS >= sinceMS && !s.has(JobPending) {
		return true
	}
	failed := j.FailedMS >= sinceMS
	if s.has(JobReady) && s.has(JobRunning) && s.has(JobBackoff) && s.has(JobSnoozed) {
		return failed && s.filtersFailures() // its earlier state was selected too
	}
	started := j.State == JobRunning && j.SinceMS >= sinceMS
	woke := j.State == JobReady && j.NextMS >= sinceMS
	return failed || started || woke
}

// reasonToLeave returns why the change does not apply to a job, or "" if it does.
func (c *JobChange) reasonToLeave(j *Job) string {
	applies := c.has(j.State)
	switch c.Action {
	case ActionRetry:
		applies = j.State == JobDead || j.State == JobBackoff || j.State == JobSnoozed
		applies = applies || (j.State == JobReady && c.Rewind != nil)
	case ActionPurge:
		applies = j.State == JobDead
	}
	if !applies {
		return j.State.String()
	}
	if j.Event.Flags.Withdrawn() && c.Action != ActionPurge {
		return leftCancelled
	}
	return ""
}

// add considers a matching job. It returns false if the job belongs to the next batch.
func (b *jobBatch) add(j *Job) bool {
	if b.size() > 0 && b.at.Source != b.source {
		return false // The next pass depends on the effect of this batch.
	}
	if b.afterCutoff(j) {
		return true
	}
	reason := b.change.reasonToLeave(j)
	if reason == "" && b.at.Previewed && b.change.mayHaveEntered(j, b.at.EndMS) {
		reason = leftChanged
	}
	// Only its history shows whether a job can be rewound, so a dry run must read that too.
	onlyCounted := reason != "" || (b.change.DryRun && b.change.Rewind == nil)
	if b.at.Source == sourceFollowers && (onlyCounted || j.State != JobReady) {
		return true // The second pass sees the job again.
	}
	if onlyCounted {
		b.count(reason)
		return true
	}
	if b.size() == b.maxSize() || (b.size() > 0 && j.Partition != b.partition.Partition) {
		return false
	}
	b.source = b.at.Source
	b.partition = base.PartitionID{Topic: b.at.Topic, Partition: j.Partition}
	switch {
	case b.change.Rewind != nil:
		b.rewinds = append(b.rewinds, j.Event.Position)
	case b.change.Action == ActionCancel && j.State == JobPending: // the handle survives a reschedule
		b.cancels = append(b.cancels, timeline.Ref{Position: j.Event.Handle})
	case b.change.Action == ActionCancel:
		b.cancels = append(b.cancels, timeline.Ref{Position: j.Event.Position})
	case j.State == JobDead:
		b.letters = append(b.letters, j.Number)
	default:
		b.waiting = append(b.waiting, j.Event.Position)
	}
	return true
}

// count records a job that was left alone for a reason, or was changed if the reason is empty.
func (b *jobBatch) count(reason string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if reason == "" {
		b.result.Changed++
	} else {
		b.result.Left[reason]++
	}
}

func (b *jobBatch) apply(ctx context.Context) error {
	if len(b.cancels) > 0 {
		return b.proposeCancels(ctx)
	}
	if len(b.rewinds) > 0 {
		return b.rewindAll(ctx)
	}
	commands, ctx := errgroup.WithContext(ctx)
	commands.SetLimit(maxParallelChanges)
	if len(b.letters) > 0 {
		op := &timeline.DeadLetterOp{Numbers: b.letters, Redrive: b.change.Action == ActionRetry}
		commands.Go(func() error { return b.propose(ctx, op) })
	}
	// One replay could name all these jobs, but it would repeat a job that was acked meanwhile.
	for _, pos := range b.waiting {
		commands.Go(func() error { return b.propose(ctx, &timeline.DeadLetterOp{Retry: &pos}) })
	}
	return commands.Wait()
}

func (b *jobBatch) proposeCancels(ctx context.Context) error {
	body := &timeline.Cancel{Partition: b.partition, Events: b.cancels, Force: b.change.Force}
	res, err := b.router.Propose(ctx, base.PointSpan(keys.Partition(b.partition)),
		command.Header{Kind: command.KindCancel}, body)
	if err != nil {
		return err
	}
	for _, c := range res.Changes {
		switch c.Result {
		case timeline.ResultAlreadyCancelled:
			b.count(leftCancelled)
		case timeline.ResultCancelling:
			if b.source != sourceFollowers { // The second pass sees the job again.
				b.result.Cancelling++
			}
		case timeline.ResultNotFound:
			b.count(leftGone)
		default:
			b.count("")
		}
	}
	return nil
}

func (b *jobBatch) propose(ctx context.Context, op *timeline.DeadLetterOp) error {
	op.Partition, op.Group = b.partition, b.at.Group
	res, err := b.router.Propose(ctx, base.PointSpan(keys.Partition(b.partition)),
		command.Header{Kind: command.KindDeadLetters}, op)
	if err != nil {
		return err
	}
	for _, outcome := range res.Outcomes {
		switch {
		case outcome == timeline.Full:
			b.count(leftListFull)
		case outcome == timeline.NotFound:
			b.count(leftGone)
		case outcome == timeline.Done && b.change.Action == ActionRetry:
			b.count(leftCancelled)
		default:
			b.count("")
		}
	}
	return nil
}
