package events

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

// movableLister prints the jobs that a copy in another topic can stand in for.
type movableLister struct {
	*cli.App
	c            *client.Client
	topic, group string
	zone         *time.Location
	limit        int // 0 means all jobs

	printed, omitted int
}

// listMovable implements `almanac event list --movable`.
func listMovable(cmd *cobra.Command, a *cli.App, topic string, f *selectorFlags, limit int) error {
	errStates := cli.Usagef("--movable requires --group, and --state with pending, ready or both")
	if f.group == "" || !cmd.Flags().Changed("state") {
		return errStates
	}
	s, zone, err := f.selector(cmd)
	if err != nil {
		return err
	}
	for _, state := range s.States {
		if state != almanacv1.JobState_JOB_STATE_PENDING && state != almanacv1.JobState_JOB_STATE_READY {
			return errStates
		}
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		l := &movableLister{App: a, c: c, topic: topic, group: f.group, zone: zone, limit: limit}
		if err := l.list(cmd.Context(), s); err != nil {
			return err
		}
		if l.omitted > 0 {
			a.Note("matched but not movable: " + eventCount(uint64(l.omitted)))
		}
		return nil
	})
}

func (l *movableLister) full() bool { return l.limit > 0 && l.printed == l.limit }

func (l *movableLister) list(ctx context.Context, s *almanacv1.JobSelector) error {
	// The payloads come from the lookups, which also return the guards.
	r := &almanacv1.JobsListRequest{Topic: l.topic, Group: l.group, Selector: s, Limit: jobsPerPage, PayloadBytes: 1}
	var jobs []*almanacv1.Job
	for j, err := range l.c.Jobs.List(ctx, r) {
		if err != nil {
			return err
		}
		jobs = append(jobs, j)
		if len(jobs) < parallelLookups {
			continue
		}
		if err := l.print(ctx, jobs); err != nil || l.full() {
			return err
		}
		jobs = jobs[:0]
	}
	return l.print(ctx, jobs)
}

// print prints the movable ones among some jobs. It keeps their order, which is that of each key.
func (l *movableLister) print(ctx context.Context, jobs []*almanacv1.Job) error {
	events := make([]*client.StoredEvent, len(jobs))
	lookups, ctx := errgroup.WithContext(ctx)
	for i, j := range jobs {
		lookups.Go(func() (err error) {
			events[i], err = l.movableEvent(ctx, j)
			return err
		})
	}
	if err := lookups.Wait(); err != nil {
		return err
	}
	out := bufio.NewWriter(l.Out)
	for _, e := range events {
		if l.full() {
			break
		}
		if e == nil {
			l.omitted++
			continue
		}
		if err := l.Emit(out, storedRecord(l.topic, e), storedText(l.topic, e, l.zone)); err != nil {
			return errors.Join(err, out.Flush())
		}
		l.printed++
	}
	return out.Flush()
}

// movableEvent returns the event of a job, or nil if the job must finish in its own topic.
func (l *movableLister) movableEvent(ctx context.Context, j *almanacv1.Job) (*client.StoredEvent, error) {
	listed := j.GetEvent()
	// Without an ID, a repeated move would publish the job twice. The runs of schedules have none.
	if j.GetAttempt() > 0 || listed.GetMessageId() == "" {
		return nil, nil
	}
	ref := client.EventRef{MessageID: listed.GetMessageId(), OrderingKey: listed.GetOrderingKey()}
	e, groups, err := l.c.Events.Get(ctx, l.topic, ref)
	if client.ReasonOf(err) == client.ReasonNotFound {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	// Of several jobs with one ID, the other topic would drop all but one as duplicates.
	holdsID := e.Position.Sequence == listed.GetPosition().GetSequence()
	// A job is also listed as ready while a worker has prefetched it, and after a redrive.
	untouched := slices.ContainsFunc(groups, func(g client.EventGroup) bool {
		return g.Group == l.group && g.State == "unsettled"
	})
	if !holdsID || !untouched || !standsAlone(&e) {
		return nil, nil
	}
	record, err := l.c.Records.Describe(ctx,
		&almanacv1.RecordsDescribeRequest{Topic: l.topic, Group: l.group, Event: refMessage(ref), Steps: true})
	if err != nil {
		return nil, fmt.Errorf("cannot read the signals of job %q: %w", ref.MessageID, err)
	}
	if (jobRecord{JobRecord: record}).stored() {
		return nil, nil
	}
	return &e, nil
}

// standsAlone reports whether an event depends on nothing that its copy would lack.
func standsAlone(e *client.StoredEvent) bool {
	// A parent looks for its children in the queue in which it started them.
	isChild := slices.ContainsFunc(e.Headers, func(h client.Header) bool { return h.Name == history.HeaderParent })
	mayRun := e.State == client.EventPending || e.State == client.EventDue
	if isChild || !mayRun || e.OnlyIfHidden {
		return false
	}
	if len(e.OnlyIf.Compares) == 0 {
		return true
	}
	_, err := parseExactGuard(e.OnlyIf.String(), e.OnlyIf.Keyspace)
	return err == nil && e.Decided == 0
}
