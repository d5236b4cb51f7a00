package events

import (
	"bufio"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// jobsPerPage is the size of the pages that `almanac event list --group` requests.
const jobsPerPage = 500

// listJobs implements `almanac event list --group`. A limit of 0 means all jobs.
func listJobs(cmd *cobra.Command, a *cli.App, topic string, f *selectorFlags, limit int) error {
	s, zone, err := f.selector(cmd)
	if err != nil {
		return err
	}
	r := &almanacv1.JobsListRequest{Topic: topic, Group: f.group, Selector: s, Limit: jobsPerPage}
	if limit > 0 {
		r.Limit = uint32(min(limit, jobsPerPage))
	}
	if omitsDeletedEvents(s) {
		a.Note("--task, --key and --header omit the ended jobs whose events retention has deleted; " +
			"to include them, filter by --id-prefix or by time instead")
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		out, n := bufio.NewWriter(a.Out), 0
		for j, err := range c.Jobs.List(cmd.Context(), r) {
			if err == nil {
				record, text := describeJob(topic, j, zone, len(s.States) > 1)
				err = a.Emit(out, record, text)
			}
			if n++; err != nil || n == limit {
				return errors.Join(err, out.Flush())
			}
		}
		return out.Flush()
	})
}

// omitsDeletedEvents reports whether a selector filters by fields that a listed job may have lost.
func omitsDeletedEvents(s *almanacv1.JobSelector) bool {
	needsEvent := len(s.Headers) > 0 || s.OrderingKey != nil
	return needsEvent && slices.ContainsFunc(s.States, inRecords)
}

// countJobs implements `almanac event count --group`.
func countJobs(cmd *cobra.Command, a *cli.App, topic string, f *selectorFlags, by string) error {
	s, zone, err := f.selector(cmd)
	if err != nil {
		return err
	}
	if by != "" && by != "error" {
		return cli.Usagef("with --group, --by must be error, not %q", by)
	}
	request := &almanacv1.JobsCountRequest{Topic: topic, Group: f.group, Selector: s, ByError: by == "error"}
	return a.With(cmd.Context(), func(c *client.Client) error {
		total, err := c.Jobs.Count(cmd.Context(), request)
		if err != nil {
			return err
		}
		if !request.ByError {
			return a.Emit(a.Out, (&cli.Record{}).Num("count", int64(total.Count)), fmt.Sprint(total.Count))
		}
		var records []*cli.Record
		others := total.Count
		for _, g := range total.Errors {
			others -= g.Count
			records = append(records, errorGroupRecord(g, zone))
		}
		if others > 0 {
			a.Note(fmt.Sprintf("%d jobs with rarer errors are not shown", others))
		}
		return a.List(records)
	})
}

func errorGroupRecord(g *almanacv1.JobErrorGroup, zone *time.Location) *cli.Record {
	last := "-"
	if g.LastFailedMs != 0 {
		last = cli.ClockText(g.LastFailedMs, zone)
	}
	r := (&cli.Record{}).Num("count", int64(g.Count)).Num("last_failed_ms", g.LastFailedMs).As("last failure", last)
	return r.Column("pattern", cli.Printable([]byte(g.Pattern)),
		(&cli.Record{}).Str("pattern", g.Pattern).Str("example", g.Example))
}

// describeJob formats a job as a record for JSON, and as a line of text.
func describeJob(topic string, j *almanacv1.Job, zone *time.Location, showState bool) (r *cli.Record, text string) {
	state := cli.EnumText(j.GetState(), "JOB_STATE_")
	e := j.GetEvent()
	at := client.Position{DueMS: e.GetPosition().GetDueMs(), Sequence: e.GetPosition().GetSequence()}
	r = (&cli.Record{}).Str("topic", topic).Num("partition", int64(e.GetPartition())).Str("position", at.String()).
		Str("id", e.GetMessageId()).Bytes("key", e.GetOrderingKey()).Str("state", state).
		Num("attempt", int64(j.GetAttempt())).Num("failures", int64(j.GetFailures())).Str("error", j.GetError())
	text = fmt.Sprintf("%s/%d %s%s", topic, e.GetPartition(), at, idAndKeyText(e.GetMessageId(), e.GetOrderingKey()))
	if !inRecords(j.GetState()) { // Such a list has no counts.
		text += fmt.Sprintf(" attempt=%d failures=%d", j.GetAttempt(), j.GetFailures())
	}
	for _, h := range e.GetHeaders() {
		if h.GetName() == taskHeader {
			r.Bytes("task", h.GetValue())
			text += taskHeaderText(h.GetValue())
			break
		}
	}
	if showState {
		text += " state=" + state
	}
	switch j.GetState() {
	case almanacv1.JobState_JOB_STATE_PENDING:
		r.Num("due_ms", at.DueMS)
		text += " due " + cli.ClockText(at.DueMS, zone)
	case almanacv1.JobState_JOB_STATE_RUNNING:
		r.Num("since_ms", j.GetSinceMs()).Num("deadline_ms", j.GetDeadlineMs()).Str("member", j.GetMember())
		text += fmt.Sprintf(" member=%s since %s deadline %s", cli.Printable([]byte(j.GetMember())),
			cli.ClockText(j.GetSinceMs(), zone), cli.ClockText(j.GetDeadlineMs(), zone))
	case almanacv1.JobState_JOB_STATE_RETRYING, almanacv1.JobState_JOB_STATE_READY,
		almanacv1.JobState_JOB_STATE_BACKOFF, almanacv1.JobState_JOB_STATE_SNOOZED:
		r.Num("next_attempt_ms", j.GetNextAttemptMs())
		next := "now"
		if j.GetNextAttemptMs() > time.Now().UnixMilli() {
			next = cli.ClockText(j.GetNextAttemptMs(), zone)
		}
		if j.GetState() == almanacv1.JobState_JOB_STATE_SNOOZED {
			text += " waiting, wakes at the latest " + next
		} else {
			text += " next attempt " + next
		}
	case almanacv1.JobState_JOB_STATE_DEAD:
		r.Num("number", int64(j.GetNumber())).Num("died_ms", j.GetDiedMs())
		text += fmt.Sprintf(" number=%d died %s", j.GetNumber(), cli.ClockText(j.GetDiedMs(), zone))
		if j.GetBlocksKey() {
			r.Flag("blocks_key", true)
			text += ", blocks its key"
		}
	case almanacv1.JobState_JOB_STATE_SUCCEEDED, almanacv1.JobState_JOB_STATE_EXPIRED:
		r.Num("ended_ms", j.GetEndedMs())
		text += " ended " + cli.ClockText(j.GetEndedMs(), zone)
	}
	if j.GetCancelling() {
		r.Flag("cancelling", true)
		text += " cancelling"
	}
	cancelled := e.GetState() == almanacv1.EventState_EVENT_STATE_CANCELLED
	if r.Flag("cancelled", cancelled); cancelled {
		text += " cancelled"
	}
	if j.GetError() != "" {
		text += fmt.Sprintf(" error=%q", j.GetError())
	}
	return r.Bytes("payload", e.GetPayload()), text + " " + cli.Printable(e.GetPayload())
}

func newEventRetryCommand(a *cli.App) *cobra.Command {
	var letters letterFlags
	var ref refFlags
	var bulk bulkFlags
	var rewind rewindFlags
	cmd := &cobra.Command{
		Use:   "retry TOPIC --group GROUP --id ID",
		Short: "Run a consumer group's retrying or dead job now",
		Long: `Run a consumer group's retrying or dead job now. If the event is waiting for a retry, the command
ends its backoff. If the event is a dead letter, the command redrives it, which also resets its
failure count. Other groups are not affected.

Select the jobs in one of four ways:
  - By selector: pass --state and any filters, such as --error-contains or --key. The states
    dead, backoff and snoozed can be retried. If the command is interrupted, run it again.
  - By message ID: pass --id. If several ordering keys have that ID, also pass --key.
  - By position: pass --partition and --at-position, as printed by "almanac event list --group".
  - By the filters of "almanac dlq redrive": --partition, --number and --older-than. They select
    only dead letters. The dead letter of a cancelled event is deleted, and is not counted.

A selector ignores events that are published after the command starts, and does not retry a job
twice. With exactly --state dead,backoff, the dead jobs go first, which keeps the order of each key.

To repair a workflow, add --from-step. If that call has failed, the command discards its failure and
the calls that followed. Otherwise, it also discards the call itself. Nothing is undone, so --discard
must name every other discarded step, transaction, timer and list of children. Without those names,
the command lists them, and leaves the job alone. Ready jobs can be rewound too. A discarded timer
starts again from zero. The command says when it will then end, and on a terminal asks first.`,
		Example: `almanac event retry reminders --group mail --id order-17/call
almanac event retry reminders --group mail --state dead,backoff --key customer-17
almanac event retry reminders --group mail --older-than 1h --rate 100
almanac event retry orders --group workers --id 17 --from-step ship --discard alert`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			bulk.rewind, err = rewind.message(cmd)
			if err != nil {
				return err
			}
			if bulk.rewind != nil && anyGiven(cmd, "id", "at-position") {
				bulk.group = letters.group
				ref.partition = letters.partition
				return bulk.rewindOne(cmd, a, args[0], &ref)
			}
			filtered := anyGiven(cmd, "state", "dry-run", "from-step", "from", "to", "id-prefix", "header", "task") ||
				anyGiven(cmd, failureFilters...)
			switch one := anyGiven(cmd, "id", "key", "at-position"); {
			case filtered && anyGiven(cmd, "id", "at-position"):
				return cli.Usagef("--id and --at-position cannot be combined with --state, filters or --dry-run")
			case filtered:
				bulk.key = ref.key
				return bulk.changeWithLetters(cmd, a, args[0], &letters,
					almanacv1.JobAction_JOB_ACTION_RETRY, "retried")
			case one && !anyGiven(cmd, "id", "at-position"):
				return cli.Usage(errors.New("--key alone does not identify an event"),
					"add --id to retry one job, or --state dead,backoff to retry all failed jobs with this key")
			case one && anyGiven(cmd, "number", "older-than", "rate"):
				return cli.Usagef("--id and --at-position cannot be combined with --number, --older-than or --rate")
			case !one && !anyGiven(cmd, "partition", "number", "older-than"):
				return cli.Usage(errors.New("no job is specified"),
					"pass --id, --at-position or --state; to retry all dead letters, pass --state dead")
			case !one:
				bulk.state = "dead"
				return bulk.changeWithLetters(cmd, a, args[0], &letters,
					almanacv1.JobAction_JOB_ACTION_RETRY, "retried")
			}
			ref.partition = letters.partition
			event, err := ref.ref(cmd)
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if err := c.Jobs.Retry(cmd.Context(), args[0], letters.group, event); err != nil {
					return err
				}
				r := (&cli.Record{}).Str("topic", args[0]).Str("group", letters.group).Num("retried", 1)
				return a.Emit(a.Out, r, "1 retried")
			})
		},
	}
	letters.add(cmd)
	cmd.Flags().Lookup("partition").Usage = "partition of the event at --at-position, or of the dead letters to retry"
	ref.addOthers(cmd.Flags())
	bulk.addOthers(cmd.Flags())
	bulk.addBulk(cmd.Flags())
	rewind.add(cmd.Flags())
	cli.YesFlag(cmd, &bulk.yes)
	cmd.Flags().StringVar(&bulk.state, "state", "", "retry the jobs in these states, such as dead,backoff")
	cmd.Flags().IntVar(&bulk.rate, "rate", 0, "maximum number of jobs to retry per second (default: no limit)")
	trackRepeats(cmd.Flags())
	return cmd
}
