package events

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// cancelFlags are the flags of `event cancel`. They either identify one event or select many.
type cancelFlags struct {
	ref refFlags
	bulkFlags
	all bool
}

func newEventCancelCommand(a *cli.App) *cobra.Command {
	var f cancelFlags
	cmd := &cobra.Command{
		Use:   "cancel TOPIC",
		Short: "Cancel one event, or all pending events that match a filter",
		Long: `Cancel one event, or all pending events that match a filter. An event is pending until its due
time.

To cancel one event, identify it in one of two ways:
  - By message ID: pass --id. If several ordering keys have that ID, also pass --key.
  - By position (its place in a partition): pass --partition and --at-position. Both values
    are printed by "almanac event publish" and "almanac event list".

The command then prints one of these results:
  cancelled          the event was pending, and will not be delivered
  withdrawn          the event was already due, but was cancelled before any delivery
  handed_out         too late: a subscriber may already have received the event
  already_cancelled  the event was cancelled earlier
  not_found          there is no such event

A cancel frees the message ID of an unfinished event, so you can publish it again.

To cancel many pending events, select them with the filters --from, --to, --id-prefix, --key,
--header and --task. To cancel every pending event, pass --all. If the command is interrupted, run
it again to cancel the remaining events.

To also cancel events that are due, select a consumer group's jobs with --group and --state. The
group only selects: the events are cancelled for all groups. A running job may still finish.

A workflow that has started is asked to cancel, and is "cancelling" until a worker has run its
cleanup. Its result is handed_out. A dead workflow stays dead, and cleans up when you retry it. With
--force, a workflow ends at once, and neither cleans up nor cancels its children.`,
		Example: `almanac event cancel reminders --id order-17/call
almanac event cancel reminders --id-prefix order-17/ --dry-run
almanac event cancel reminders --group mail --state pending,ready,backoff --header release=41`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.ref.id != "" || f.ref.position != "" || cmd.Flags().Changed("partition") {
				return f.cancelOne(cmd, a, args[0])
			}
			if err := rejectEmpty(cmd, "id", "at-position", "key", "id-prefix", "from", "to"); err != nil {
				return err
			}
			if err := f.checkSelection(cmd); err != nil {
				return err
			}
			f.key = f.ref.key
			if anyGiven(cmd, "group", "state") || anyGiven(cmd, failureFilters...) {
				return f.cancelJobs(cmd, a, args[0])
			}
			return f.cancelMany(cmd, a, args[0])
		},
	}
	f.ref.add(cmd.Flags())
	f.addOthers(cmd.Flags())
	f.addBulk(cmd.Flags())
	cli.YesFlag(cmd, &f.yes)
	cmd.Flags().StringVar(&f.group, "group", "",
		"select jobs by their state in this consumer group. The cancel still affects all groups")
	cmd.Flags().StringVar(&f.state, "state", "", "with --group, the jobs to cancel: "+jobStatesText)
	cmd.Flags().BoolVar(&f.all, "all", false, "cancel all pending events of the topic, or all jobs in --state")
	cmd.Flags().BoolVar(&f.force, "force", false, "end started workflows at once, without their cleanup")
	trackRepeats(cmd.Flags())
	return cmd
}

func (f *cancelFlags) cancelOne(cmd *cobra.Command, a *cli.App, topic string) error {
	ref, err := f.ref.ref(cmd)
	if err != nil {
		return err
	}
	bulkOnly := []string{"from", "to", "id-prefix", "header", "task", "all", "dry-run", "group", "state"}
	for _, name := range slices.Concat(bulkOnly, failureFilters) {
		if cmd.Flags().Changed(name) {
			return cli.Usagef(
				"--%s is for cancelling many events, so it cannot be combined with --id, --at-position or --partition",
				name)
		}
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		cancel := c.Events.Cancel
		if f.force {
			cancel = c.Events.ForceCancel
		}
		changes, err := cancel(cmd.Context(), topic, ref)
		if err != nil {
			return err
		}
		answer := changes[0].Answer
		r := (&cli.Record{}).Str("answer", string(answer))
		if answer == client.AnswerHandedOut {
			noteCleanup(a, r, queueRecord(cmd.Context(), c, topic, ref))
		}
		return a.Emit(a.Out, r, string(answer))
	})
}

// queueRecord returns the record of a queue's job, or nil if that is not available.
func queueRecord(ctx context.Context, c *client.Client, topic string, ref client.EventRef) *almanacv1.JobRecord {
	record, _ := c.Records.Describe(ctx,
		&almanacv1.RecordsDescribeRequest{Topic: topic, Group: client.QueueGroup, Event: refMessage(ref)})
	return record
}

// noteCleanup explains why a cancel has not ended a workflow. The record may be nil.
func noteCleanup(a *cli.App, result *cli.Record, record *almanacv1.JobRecord) {
	switch {
	case record.GetCancelling():
		result.Flag("cancelling", true)
		a.Note("the workflow is cleaning up; " + forceText)
	case record.GetStatus() == almanacv1.JobStatus_JOB_STATUS_DEAD:
		result.Flag("dead", true)
		a.Note("the workflow stays dead, and will see the cancel when you retry it; to finish its cleanup, " +
			"follow the advice in its error; " + forceText)
	}
}

// checkSelection requires either filters or --all.
func (f *cancelFlags) checkSelection(cmd *cobra.Command) error {
	some := anyGiven(cmd, jobFilters...)
	switch {
	case some && f.all:
		return cli.Usagef("--all cannot be combined with flags that filter events")
	case !some && !f.all:
		return cli.Usage(fmt.Errorf("no events are selected"),
			"pass --id to cancel one event, a filter such as --id-prefix to cancel several, or --all to cancel every "+
				"pending event")
	}
	return nil
}

func (f *cancelFlags) cancelJobs(cmd *cobra.Command, a *cli.App, topic string) error {
	s, _, err := f.selector(cmd)
	if err != nil {
		return err
	}
	return f.change(cmd, a, topic, s, almanacv1.JobAction_JOB_ACTION_CANCEL, "cancelled")
}

func (f *cancelFlags) cancelMany(cmd *cobra.Command, a *cli.App, topic string) error {
	if f.force {
		return cli.Usage(errors.New("--force is for started workflows, but only pending events are selected"),
			"pass --id, or select jobs with --group and --state")
	}
	filter, _, err := f.filter(cli.ParseBound)
	if err != nil {
		return err
	}
	m := cli.NewMeter(a)
	o := client.CancelOptions{All: f.all, DryRun: f.dryRun, Progress: func(n client.Cancels) {
		m.Show(n.Cancelled+n.Withdrawn+n.HandedOut, "events")
	}}
	return a.With(cmd.Context(), func(c *client.Client) error {
		n, err := c.Events.CancelWhere(cmd.Context(), topic, filter, o)
		m.Clear()
		r := (&cli.Record{}).Num("cancelled", int64(n.Cancelled)).Num("withdrawn", int64(n.Withdrawn)).
			Num("handed_out", int64(n.HandedOut))
		text := "cancelled " + eventCount(n.Cancelled+n.Withdrawn)
		if n.HandedOut > 0 {
			text += fmt.Sprintf("; %s fell due meanwhile and may have been delivered", eventCount(n.HandedOut))
		}
		if f.dryRun {
			r.Flag("dry_run", true)
			text = eventCount(n.Cancelled) + " would be cancelled"
		}
		switch {
		case err != nil && n == client.Cancels{}:
			return err
		case err != nil:
			err = cli.Partial(err, "")
		default:
			noteDueMatches(cmd.Context(), a, c, topic, f.eventSelector(cmd, filter))
		}
		return errors.Join(err, a.Emit(a.Out, r, text))
	})
}

// noteDueMatches warns of the matching events that a cancel of pending events leaves to run. If it
// cannot count them, which needs another permission, it warns without a
// count.
//
// It counts jobs and not events, because retention may have left a waiting job with only a copy.
func noteDueMatches(ctx context.Context, a *cli.App, c *client.Client, topic string, s *almanacv1.JobSelector) {
	const states = "ready,running,backoff,snoozed"
	for name := range strings.SplitSeq(states, ",") {
		s.States = append(s.States, jobStates[name])
	}
	const uncounted = "matching events that are already due were left alone, and may run; they could not be counted"
	groups, err := c.Groups.List(ctx, topic)
	if err != nil {
		a.Note(uncounted)
		return
	}
	for _, g := range groups {
		due, err := c.Jobs.Count(ctx, &almanacv1.JobsCountRequest{Topic: topic, Group: g.GetName(), Selector: s})
		if err != nil {
			a.Note(uncounted)
			return
		}
		if due.GetCount() > 0 {
			a.Note(fmt.Sprintf(
				"matched but left alone: %s already due, which may run; to cancel them, add --group %s --state %s",
				eventCount(due.GetCount()), fault.ShellQuote(g.GetName()), states))
		}
	}
}

func eventCount(n uint64) string {
	if n == 1 {
		return "1 event"
	}
	return fmt.Sprintf("%d events", n)
}
