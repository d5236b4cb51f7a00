package events

import (
	"bufio"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// jobStates maps the values of --state that need --group.
var jobStates = map[string]almanacv1.JobState{
	"running":  almanacv1.JobState_JOB_STATE_RUNNING,
	"retrying": almanacv1.JobState_JOB_STATE_RETRYING,
	"dead":     almanacv1.JobState_JOB_STATE_DEAD,
}

// completeListState offers a shell the values of --state that fit the presence of --group.
func completeListState(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	if cmd.Flags().Changed("group") {
		return slices.Sorted(maps.Keys(jobStates)), cobra.ShellCompDirectiveNoFileComp
	}
	return []string{"pending", "due", "all"}, cobra.ShellCompDirectiveNoFileComp
}

// jobsPerPage is the size of the pages that `almanac event list --group` requests.
const jobsPerPage = 500

// listJobs implements `almanac event list --group`. A limit of 0 means all jobs.
func listJobs(cmd *cobra.Command, a *cli.App, topic, group, state, tz string, limit int) error {
	r := &almanacv1.JobsListRequest{Topic: topic, Group: group, State: jobStates[state], Limit: jobsPerPage}
	switch {
	case r.State == almanacv1.JobState_JOB_STATE_UNSPECIFIED:
		return cli.Usagef("with --group, --state must be running, retrying or dead")
	case group == "":
		return cli.Usagef("--state %s requires --group", state)
	case anyGiven(cmd, "from", "to", "id-prefix", "key", "header"):
		return cli.Usagef("--group cannot be combined with --from, --to, --id-prefix, --key or --header")
	case limit > 0:
		r.Limit = uint32(min(limit, jobsPerPage))
	}
	zone, err := cli.ZoneNamed(tz)
	if err != nil {
		return err
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		out, n := bufio.NewWriter(a.Out), 0
		for j, err := range c.Jobs.List(cmd.Context(), r) {
			if err == nil {
				record, text := describeJob(topic, state, j, zone)
				err = a.Emit(out, record, text)
			}
			if n++; err != nil || n == limit {
				return errors.Join(err, out.Flush())
			}
		}
		return out.Flush()
	})
}

func anyGiven(cmd *cobra.Command, flags ...string) bool {
	return slices.ContainsFunc(flags, cmd.Flags().Changed)
}

// describeJob formats a job as a record for JSON, and as a line of text.
func describeJob(topic, state string, j *almanacv1.Job, zone *time.Location) (r *cli.Record, text string) {
	e := j.GetEvent()
	at := client.Position{DueMS: e.GetPosition().GetDueMs(), Sequence: e.GetPosition().GetSequence()}
	r = (&cli.Record{}).Str("topic", topic).Num("partition", int64(e.GetPartition())).Str("position", at.String()).
		Str("id", e.GetMessageId()).Bytes("key", e.GetOrderingKey()).Str("state", state).
		Num("attempt", int64(j.GetAttempt())).Num("failures", int64(j.GetFailures())).Str("error", j.GetError())
	text = fmt.Sprintf("%s/%d %s%s attempt=%d failures=%d", topic, e.GetPartition(), at,
		idAndKeyText(e.GetMessageId(), e.GetOrderingKey()), j.GetAttempt(), j.GetFailures())
	switch j.GetState() {
	case almanacv1.JobState_JOB_STATE_RUNNING:
		r.Num("since_ms", j.GetSinceMs()).Num("deadline_ms", j.GetDeadlineMs()).Str("member", j.GetMember())
		text += fmt.Sprintf(" member=%s since %s deadline %s", cli.Printable([]byte(j.GetMember())),
			cli.ClockText(j.GetSinceMs(), zone), cli.ClockText(j.GetDeadlineMs(), zone))
	case almanacv1.JobState_JOB_STATE_RETRYING:
		r.Num("next_attempt_ms", j.GetNextAttemptMs())
		next := "now"
		if j.GetNextAttemptMs() > time.Now().UnixMilli() {
			next = cli.ClockText(j.GetNextAttemptMs(), zone)
		}
		text += " next attempt " + next
	default:
		r.Num("number", int64(j.GetNumber())).Num("died_ms", j.GetDiedMs())
		text += fmt.Sprintf(" number=%d died %s", j.GetNumber(), cli.ClockText(j.GetDiedMs(), zone))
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
	var rate int
	cmd := &cobra.Command{
		Use:   "retry TOPIC --group GROUP --id ID",
		Short: "Run a consumer group's retrying or dead job now",
		Long: `Run a consumer group's retrying or dead job now. If the event is waiting for a retry, the command
ends its backoff. If the event is a dead letter, the command redrives it, which also resets its
failure count. Other groups are not affected.

Select the jobs in one of three ways:
  - By message ID: pass --id. If the event has an ordering key, also pass --key.
  - By position: pass --partition and --at-position, as printed by "almanac event list --group".
  - By the filters of "almanac dlq redrive": --partition, --number and --older-than. They select
    only dead letters. The dead letter of a cancelled event is deleted, and is not counted.`,
		Example: `almanac event retry reminders --group mail --id order-17/call
almanac event retry reminders --group mail --older-than 1h --rate 100`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch one := anyGiven(cmd, "id", "key", "at-position"); {
			case one && anyGiven(cmd, "number", "older-than", "rate"):
				return cli.Usagef("--id and --at-position cannot be combined with --number, --older-than or --rate")
			case !one && !anyGiven(cmd, "partition", "number", "older-than"):
				return cli.Usage(errors.New("no job is specified"),
					"pass --id, --at-position or a filter; to retry all dead letters, use `almanac dlq redrive`")
			case !one:
				return letters.redrive(cmd, a, args[0], "retried", rate)
			}
			ref.partition = letters.partition
			event, err := ref.ref(cmd)
			if err != nil {
				return err
			}
			return letters.change(cmd, a, args[0], "retried",
				func(c *client.Client, _ *almanacv1.DeadLetterSelection, progress func(uint64)) error {
					if err := c.Jobs.Retry(cmd.Context(), args[0], letters.group, event); err != nil {
						return err
					}
					progress(1)
					return nil
				})
		},
	}
	letters.add(cmd)
	cmd.Flags().Lookup("partition").Usage = "partition of the event at --at-position, or of the dead letters to retry"
	ref.addOthers(cmd.Flags())
	cmd.Flags().IntVar(&rate, "rate", 0, "maximum number of dead letters to retry per second (default: no limit)")
	return cmd
}
