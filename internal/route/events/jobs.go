package events

import (
	"context"
	"errors"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// JobState is the state of an event that a group has received but not acked.
type JobState uint8

// These are the states of a job. They have the numbers of almanacv1.JobState.
const (
	JobRunning JobState = iota + 1
	JobRetrying
	JobDead
)

// Job is an entry of a listing of jobs.
type Job struct {
	wire.Job
	Number uint64 // set for a dead letter
	DiedMS int64  // set for a dead letter
	Next   JobMark
}

// JobMark is the continuation token of a listing of jobs. The zero JobMark starts at the beginning.
type JobMark struct {
	Topic     base.TopicID
	Group     base.GroupID
	State     JobState
	Partition base.Partition
	After     base.Position // the last running or retrying job that was listed
	Number    uint64        // the lowest number of the next dead letter
}

// JobQuery selects jobs of a group.
type JobQuery struct {
	Topic, Group string
	State        JobState
	Error        *string // if set, the error message of the last failure must equal it
	From         JobMark
	Limit        int // the maximum number of jobs, which must be positive
}

// Jobs passes the selected jobs to the callback `found`, until it returns false. They are ordered
// by partition, and then by position or, if they are dead, by number.
func (g Groups) Jobs(ctx context.Context, q *JobQuery, found func(*Job) bool) error {
	if q.State != JobDead {
		if err := g.router.AwaitLevel(ctx, command.JobsLevel, "lists of running and retrying jobs"); err != nil {
			return err
		}
	}
	l := jobListing{Groups: g, at: q.From, error: q.Error, left: q.Limit, found: found}
	return g.onTopic(ctx, q.Topic, func(t *catalogue.Topic) error {
		group, err := g.group(ctx, t, q.Group)
		if err != nil {
			return err
		}
		if l.at == (JobMark{}) {
			l.at = JobMark{Topic: t.ID, Group: group.ID, State: q.State}
		}
		if l.at.Topic != t.ID || l.at.Group != group.ID || l.at.State != q.State {
			return fault.New(fault.Invalid, "the page token belongs to another topic, group or state").
				WithRemedy("list from the beginning, without a token")
		}
		return l.run(ctx, t, base.Partition(t.Partitions))
	})
}

// jobListing is a listing of jobs in progress.
type jobListing struct {
	Groups
	at    JobMark
	error *string // see JobQuery.Error
	left  int     // how many more jobs the caller accepts
	found func(*Job) bool
}

// run lists the jobs up to the partition `end`, exclusive.
func (l *jobListing) run(ctx context.Context, t *catalogue.Topic, end base.Partition) error {
	for l.left > 0 && l.at.Partition < end {
		var err error
		if l.at.State == JobDead {
			err = l.readDead(ctx)
		} else {
			err = l.readLeader(ctx, t, end)
		}
		if err != nil && !errors.Is(err, errListed) {
			return err
		}
	}
	return nil
}

// pass hands a job at l.at to the caller, unless the query excludes it.
func (l *jobListing) pass(j *Job) error {
	if l.error != nil && j.Error != *l.error {
		return nil
	}
	j.Next = l.at
	if l.left--; !l.found(j) || l.left == 0 {
		l.left = 0
		return errListed
	}
	return nil
}

// readDead lists the remaining dead letters of the current partition.
func (l *jobListing) readDead(ctx context.Context) error {
	s := &DeadLetterSelection{BeforeMS: math.MaxInt64, Error: l.error, from: l.at.Number}
	_, err := l.lettersOf(ctx, s, base.PartitionID{Topic: l.at.Topic, Partition: l.at.Partition}, l.at.Group, l.left,
		func(p base.PartitionID, _ base.GroupID, letters []timeline.DeadLetter) error {
			for i := range letters {
				d := &letters[i]
				l.at.Number = d.Number + 1
				if err := l.pass(&Job{Number: d.Number, DiedMS: d.DiedMS, Job: wire.Job{
					Partition: p.Partition, Event: d.Event, Attempt: d.Deliveries, Failures: d.Failures, Error: d.Error,
				}}); err != nil {
					return err
				}
			}
			return nil
		})
	if err == nil {
		l.at.Partition, l.at.Number = l.at.Partition+1, 0
	}
	return err
}

// readLeader lists one page from the leader of the current partition's range.
func (l *jobListing) readLeader(ctx context.Context, t *catalogue.Topic, end base.Partition) error {
	parts, err := l.parts(ctx, t, part{l.at.Partition, end})
	if err != nil {
		return err
	}
	req := &wire.JobsRequest{
		Topic: t.ID, Group: l.at.Group, From: parts[0].from, To: parts[0].to, After: l.at.After,
		Running: l.at.State == JobRunning, Limit: timeline.MaxPageEvents,
	}
	if l.error == nil {
		req.Limit = uint32(min(l.left, timeline.MaxPageEvents))
	}
	page, err := l.router.Jobs(ctx, req)
	if fault.KindOf(err) == fault.WrongRange { // the range has split, and the router has the new route
		return nil
	}
	if err != nil {
		return err
	}
	for i := range page.List {
		j := &page.List[i]
		l.at.Partition, l.at.After = j.Partition, j.Event.Position
		if err := l.pass(&Job{Job: *j}); err != nil {
			return err
		}
	}
	l.at.Partition, l.at.After = page.Next, page.After
	return nil
}

// Retry makes an event ready for delivery to a group now. It ends the event's backoff, or redrives
// its dead letter. It fails with fault.NotFound if the event is neither retrying nor dead.
func (g Groups) Retry(ctx context.Context, topic, name string, ref *Ref) error {
	if err := g.router.AwaitLevel(ctx, command.JobsLevel, "retries of single jobs"); err != nil {
		return err
	}
	return g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		group, err := g.group(ctx, t, name)
		if err != nil {
			return err
		}
		p, err := ref.partition(t)
		if err != nil {
			return err
		}
		stored, err := g.Find(ctx, topic, ref)
		if err != nil {
			return err
		}
		at, why := JobMark{Topic: t.ID, Group: group.ID, Partition: p}, notRetriable(stored, group.ID)
		pos, ok := ref.Position, ref.MessageID == ""
		switch {
		case why == "":
			pos, ok = stored.Position, true
		case ok:
			ok = why != isRunning
		default: // a job can outlive its event, and a newer event can have the same message ID
			if pos, ok, err = g.searchJob(ctx, t, at, ref); err != nil {
				return err
			}
			ok = ok && !(why == isRunning && pos == stored.Position)
		}
		if ok {
			if ok, err = g.retryAt(ctx, at, pos); ok || err != nil {
				return err
			}
		}
		return notRetried(topic, name, why)
	})
}

// These are the reasons why an event cannot be retried.
const (
	isMissing   = "the group has no retrying or dead job with that ID or position"
	isRunning   = "a member has received it, and has not acked or nacked it yet"
	isWaiting   = "it is waiting for its first attempt"
	isWithdrawn = "it was cancelled or skipped"
	isFinished  = "the group has finished with it"
)

// notRetriable returns why an event is neither retrying nor dead in a group, or "" if it is.
func notRetriable(f *Found, group base.GroupID) string {
	if f == nil {
		return isMissing
	}
	if f.Flags.Withdrawn() {
		return isWithdrawn
	}
	for _, flight := range f.Flights {
		if flight.Group == group {
			return isRunning
		}
	}
	for _, s := range f.Groups {
		switch {
		case s.Group != group:
		case s.DeliveryState == timeline.Acked:
			return isFinished
		case s.DeliveryState == timeline.Retried && s.NextMS == 0: // it was only set aside
		case s.DeliveryState != timeline.Unsettled:
			return ""
		}
	}
	return isWaiting
}

func notRetried(topic, group, why string) error {
	if why == "" { // the job has ended since the lookup
		why = isFinished
	}
	f := fault.New(fault.NotFound, "cannot retry the event in group %q: %s", group, why)
	switch why {
	case isMissing:
		return f.WithRemedy("if the event has an ordering key, specify that key together with the message ID")
	case isFinished:
		return f.WithRemedy("to deliver it again, use `almanac event replay %s --group %s` with a filter",
			fault.ShellQuote(topic), fault.ShellQuote(group))
	}
	return f.WithRemedy("`almanac event get` shows the event's state in each group")
}

// searchJob scans the retrying and dead jobs of one partition for the message ID of ref.
func (g Groups) searchJob(
	ctx context.Context, t *catalogue.Topic, at JobMark, ref *Ref,
) (pos base.Position, ok bool, err error) {
	for _, at.State = range []JobState{JobRetrying, JobDead} {
		l := jobListing{Groups: g, at: at, left: math.MaxInt, found: func(j *Job) bool {
			pos, ok = j.Event.Position, j.Event.MessageID == ref.MessageID && !j.Event.Flags.Withdrawn()
			return !ok
		}}
		if err = l.run(ctx, t, at.Partition+1); ok || err != nil {
			break
		}
	}
	return pos, ok, err
}

// retryAt retries the job at a position, and reports whether there is one.
func (g Groups) retryAt(ctx context.Context, at JobMark, pos base.Position) (bool, error) {
	p := base.PartitionID{Topic: at.Topic, Partition: at.Partition}
	res, err := g.router.Propose(ctx, base.PointSpan(keys.Partition(p)), command.Header{Kind: command.KindDeadLetters},
		&timeline.DeadLetterOp{Partition: p, Group: at.Group, Retry: &pos})
	if err != nil {
		return false, err
	}
	if res.Outcomes[0] == timeline.Full {
		return false, retryListFull(at.Partition)
	}
	return res.Outcomes[0] == timeline.Retrying, nil
}
