package events

import (
	"bufio"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewDeadLettersCommand returns the `almanac dlq` command.
func NewDeadLettersCommand(a *cli.App) *cobra.Command {
	dlq := &cobra.Command{
		Use:     "dlq",
		Example: "almanac dlq list reminders --group mail",
		Short:   "Inspect, redeliver and delete the events in a consumer group's dead-letter queue",
		Long: `Inspect, redrive and purge a consumer group's dead-letter queue. The queue holds the events that
the group failed to process, which are called dead letters. An event moves to the queue after
too many failed attempts, or when a consumer sends it there explicitly.

A dead letter stays in the queue until you redrive it (deliver it again) or purge it (delete
it). To make dead letters expire, use "almanac group alter --dead-retention".`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	dlq.AddCommand(newLettersListCommand(a), newLettersShowCommand(a), newLettersRedriveCommand(a),
		newLettersPurgeCommand(a))
	return dlq
}

// letterFlags are the flags that select dead letters.
type letterFlags struct {
	group     string
	partition uint32
	number    uint64
	olderThan time.Duration
	deletes   bool // The command deletes the selection.
}

func (f *letterFlags) add(cmd *cobra.Command) {
	groupFlag(cmd, &f.group)
	cmd.Flags().Uint32Var(&f.partition, "partition", 0, "select only dead letters in this partition (default: all)")
	cmd.Flags().Uint64Var(&f.number, "number", 0,
		"select only the dead letter with this number, as shown by \"almanac dlq list\". Requires --partition")
	durationVar := cli.SpanVar
	if f.deletes {
		durationVar = cli.RetentionVar
	}
	durationVar(cmd.Flags(), &f.olderThan, "older-than", 0,
		"select only dead letters that have been in the queue for at least this long")
}

func (f *letterFlags) selection(cmd *cobra.Command, topic string) (*almanacv1.DeadLetterSelection, error) {
	s := &almanacv1.DeadLetterSelection{
		Topic:     topic,
		Group:     f.group,
		Partition: cli.Given(cmd, "partition", &f.partition),
		Number:    cli.Given(cmd, "number", &f.number),
	}
	if s.Number != nil && s.Partition == nil {
		return nil, cli.Usage(errors.New("--number requires --partition"),
			"pass both --partition and --number, as shown by `almanac dlq list`")
	}
	if f.olderThan < 0 {
		return nil, cli.Usagef("--older-than must not be negative")
	}
	if f.olderThan > 0 {
		s.BeforeMs = time.Now().Add(-f.olderThan).UnixMilli()
	}
	return s, nil
}

func newLettersListCommand(a *cli.App) *cobra.Command {
	var f letterFlags
	var limit int
	cmd := &cobra.Command{
		Use:   "list TOPIC --group GROUP",
		Short: "List the events in a consumer group's dead-letter queue",
		Long: `List the events in a consumer group's dead-letter queue. These events, called dead letters, are
the events that the group failed to process.

Each line shows:
  - the topic and partition
  - the dead letter's number, which identifies it within its partition
  - when and why the event was moved to the queue
  - the payload`,
		Example: "almanac dlq list reminders --group mail",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := f.selection(cmd, args[0])
			if err != nil {
				return err
			}
			if limit < 0 || limit == 0 && cmd.Flags().Changed("limit") {
				return cli.Usagef("--limit must be at least 1")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				out := bufio.NewWriter(a.Out)
				for d, err := range c.DeadLetters.List(cmd.Context(), s, limit) {
					if err == nil {
						err = a.Emit(out, letterRecord(args[0], d), letterText(args[0], d))
					}
					if err != nil {
						return errors.Join(err, out.Flush())
					}
				}
				return out.Flush()
			})
		},
	}
	f.add(cmd)
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of dead letters to list (default: all)")
	return cmd
}

func newLettersShowCommand(a *cli.App) *cobra.Command {
	var f letterFlags
	cmd := &cobra.Command{
		Use:   "show TOPIC --group GROUP --partition N --number N",
		Short: "Show one event in a consumer group's dead-letter queue",
		Long: `Show one event in a consumer group's dead-letter queue. Such an event is called a dead letter,
and is identified by its partition and its number. To look up both values, run
"almanac dlq list".`,
		Example: "almanac dlq show reminders --group mail --partition 3 --number 0",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := f.selection(cmd, args[0])
			if err == nil && s.Number == nil {
				err = cli.Usage(errors.New("--number is missing"),
					"pass --partition and --number, as shown by `almanac dlq list`")
			}
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				d, err := c.DeadLetters.Get(cmd.Context(), s)
				if err != nil {
					return err
				}
				return a.Details(letterRecord(args[0], d))
			})
		},
	}
	f.add(cmd)
	return cmd
}

func newLettersRedriveCommand(a *cli.App) *cobra.Command {
	var f letterFlags
	var bulk bulkFlags
	cmd := &cobra.Command{
		Use:   "redrive TOPIC --group GROUP",
		Short: "Deliver dead-lettered events to their consumer group again",
		Long: `Deliver the events in a consumer group's dead-letter queue to that group again. These events,
called dead letters, are then treated as if they had never failed. Other groups are not
affected.

By default, the command redrives the whole queue. To redrive only some dead letters, use
filters such as --error-contains. If the command is interrupted, run it again to redrive
the rest.`,
		Example: "almanac dlq redrive reminders --group mail --rate 100",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return bulk.changeWithLetters(cmd, a, args[0], &f, almanacv1.JobAction_JOB_ACTION_RETRY, "redriven")
		},
	}
	f.add(cmd)
	bulk.addForLetters(cmd.Flags())
	cli.YesFlag(cmd, &bulk.yes)
	cmd.Flags().IntVar(&bulk.rate, "rate", 0, "maximum number of events to redrive per second (default: no limit)")
	return cmd
}

func newLettersPurgeCommand(a *cli.App) *cobra.Command {
	f := letterFlags{deletes: true}
	var bulk bulkFlags
	cmd := &cobra.Command{
		Use:   "purge TOPIC --group GROUP",
		Short: "Delete events from a consumer group's dead-letter queue",
		Long: `Delete events from a consumer group's dead-letter queue. These events are called dead letters.

By default, the command purges the whole queue. To purge only some dead letters, use
filters such as --error-contains. On a terminal, the command asks for confirmation. If the
command is interrupted, run it again to purge the rest.`,
		Example: "almanac dlq purge reminders --group mail --older-than 30d",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			doing := "purging dead letters of group " + cli.Printable([]byte(f.group))
			if anyGiven(cmd, "number") {
				if err := a.Confirm(bulk.yes || bulk.dryRun, false, doing); err != nil {
					return err
				}
			} else if a.Interactive() && !bulk.yes && !bulk.dryRun {
				bulk.confirm = func(jobs uint64) error {
					return a.Confirm(jobs == 0, false, fmt.Sprintf("%s (%s)", doing, eventCount(jobs)))
				}
			}
			return bulk.changeWithLetters(cmd, a, args[0], &f, almanacv1.JobAction_JOB_ACTION_PURGE, "purged")
		},
	}
	f.add(cmd)
	bulk.addForLetters(cmd.Flags())
	cli.YesFlag(cmd, &bulk.yes)
	return cmd
}

func letterRecord(topic string, d *almanacv1.DeadLetter) *cli.Record {
	e := d.GetEvent()
	at := client.Position{DueMS: e.GetPosition().GetDueMs(), Sequence: e.GetPosition().GetSequence()}
	r := (&cli.Record{}).Str("topic", topic).Num("partition", int64(d.GetPartition())).
		Num("number", int64(d.GetNumber()))
	r.Str("position", at.String()).Str("id", e.GetMessageId()).Bytes("key", e.GetOrderingKey())
	r.Num("attempts", int64(d.GetDeliveries())).Num("failures", int64(d.GetFailures())).
		Str("reason", reasonText(d.GetReason()))
	if d.GetBlocksKey() {
		r.Flag("blocks_key", true)
	}
	r.Str("error", d.GetError()).Num("died_ms", d.GetDiedMs()).As("died", cli.ClockText(d.GetDiedMs(), time.Local))
	return r.Bytes("payload", e.GetPayload())
}

func reasonText(r almanacv1.DeadReason) string { return cli.EnumText(r, "DEAD_REASON_") }

func letterText(topic string, d *almanacv1.DeadLetter) string {
	e := d.GetEvent()
	text := fmt.Sprintf("%s/%d #%d died %s, %d attempts, %s", topic, d.GetPartition(), d.GetNumber(),
		cli.ClockText(d.GetDiedMs(), time.Local), d.GetDeliveries(), reasonText(d.GetReason()))
	if e.GetState() == almanacv1.EventState_EVENT_STATE_CANCELLED {
		text += ", cancelled"
	}
	if d.GetBlocksKey() {
		text += ", blocks its key"
	}
	if d.GetError() != "" {
		text += ": " + cli.Printable([]byte(d.GetError()))
	}
	return text + idAndKeyText(e.GetMessageId(), e.GetOrderingKey()) + " " + cli.Printable(e.GetPayload())
}
