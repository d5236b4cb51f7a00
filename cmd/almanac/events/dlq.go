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

// NewDeadLettersCommand returns almanac dlq.
func NewDeadLettersCommand(a *cli.App) *cobra.Command {
	dlq := &cobra.Command{
		Use:     "dlq",
		Example: "almanac dlq list reminders --group mail",
		Short:   "Show the events that a group gave up, and have it try them again",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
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
}

func (f *letterFlags) add(cmd *cobra.Command) {
	groupFlag(cmd, &f.group)
	cmd.Flags().Uint32Var(&f.partition, "partition", 0, "only of this partition (default: all)")
	cmd.Flags().Uint64Var(&f.number, "number", 0, "only the letter with this number of --partition")
	cli.SpanVar(cmd.Flags(), &f.olderThan, "older-than", 0,
		"only those that the group gave up this long ago, or longer")
}

func (f *letterFlags) selection(cmd *cobra.Command, topic string) (*almanacv1.DeadLetterSelection, error) {
	s := &almanacv1.DeadLetterSelection{
		Topic:     topic,
		Group:     f.group,
		Partition: cli.Given(cmd, "partition", &f.partition),
		Number:    cli.Given(cmd, "number", &f.number),
	}
	if s.Number != nil && s.Partition == nil {
		return nil, cli.Usage(errors.New("--number goes with --partition"),
			"name both, as `almanac dlq list` shows them")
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
		Use:     "list TOPIC --group GROUP",
		Short:   "Print the dead letters of a group",
		Example: "almanac dlq list reminders --group mail",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := f.selection(cmd, args[0])
			if err != nil {
				return err
			}
			if limit < 0 || limit == 0 && cmd.Flags().Changed("limit") {
				return cli.Usagef("--limit is at least 1")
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
	cmd.Flags().IntVar(&limit, "limit", 0, "most letters (default: all)")
	return cmd
}

func newLettersShowCommand(a *cli.App) *cobra.Command {
	var f letterFlags
	cmd := &cobra.Command{
		Use:     "show TOPIC --group GROUP --partition N --number N",
		Short:   "Print one dead letter",
		Example: "almanac dlq show reminders --group mail --partition 3 --number 0",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := f.selection(cmd, args[0])
			if err == nil && s.Number == nil {
				err = cli.Usage(errors.New("--number is missing"),
					"name --partition and --number, as `almanac dlq list` shows them")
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
	var rate int
	cmd := &cobra.Command{
		Use:   "redrive TOPIC --group GROUP",
		Short: "Have a group get the events of its dead letters again",
		Long: `Have a group get the events of its dead letters again, as if they had never failed: all of
them, or those that the flags select. Other groups do not get them. If the command is
interrupted, repeat it: it goes on with the letters that are left.`,
		Example: "almanac dlq redrive reminders --group mail --rate 100",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if rate < 0 {
				return cli.Usagef("--rate is not negative")
			}
			return f.change(cmd, a, args[0], "redriven",
				func(c *client.Client, s *almanacv1.DeadLetterSelection, progress func(uint64)) error {
					return c.DeadLetters.Redrive(cmd.Context(), s, rate, progress)
				})
		},
	}
	f.add(cmd)
	cmd.Flags().IntVar(&rate, "rate", 0, "most events in a second (default: no limit)")
	return cmd
}

func newLettersPurgeCommand(a *cli.App) *cobra.Command {
	var f letterFlags
	var yes bool
	cmd := &cobra.Command{
		Use:   "purge TOPIC --group GROUP",
		Short: "Forget the dead letters of a group; asks in a terminal",
		Long: `Forget the dead letters of a group: all of them, or those that the flags select. If the
command is interrupted, repeat it: it goes on with the letters that are left.`,
		Example: "almanac dlq purge reminders --group mail --older-than 30d",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.Confirm(yes, false,
				"purging dead letters of group "+cli.Printable([]byte(f.group))); err != nil {
				return err
			}
			return f.change(cmd, a, args[0], "purged",
				func(c *client.Client, s *almanacv1.DeadLetterSelection, progress func(uint64)) error {
					return c.DeadLetters.Purge(cmd.Context(), s, progress)
				})
		},
	}
	f.add(cmd)
	cli.YesFlag(cmd, &yes)
	return cmd
}

// change does something with the selected dead letters, and prints their number, also if it stopped
// half-way.
func (f *letterFlags) change(
	cmd *cobra.Command, a *cli.App, topic, done string,
	do func(*client.Client, *almanacv1.DeadLetterSelection, func(uint64)) error,
) error {
	s, err := f.selection(cmd, topic)
	if err != nil {
		return err
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		return a.RunWithCount(done, (&cli.Record{}).Str("topic", topic).Str("group", f.group),
			func(progress func(uint64)) error {
				begun := false
				err := do(c, s, func(n uint64) {
					begun = n > 0
					progress(n)
				})
				if err != nil && begun {
					return cli.Partial(err, "")
				}
				return err
			})
	})
}

func letterRecord(topic string, d *almanacv1.DeadLetter) *cli.Record {
	e := d.GetEvent()
	at := client.Position{DueMS: e.GetPosition().GetDueMs(), Sequence: e.GetPosition().GetSequence()}
	r := (&cli.Record{}).Str("topic", topic).Num("partition", int64(d.GetPartition())).
		Num("number", int64(d.GetNumber()))
	r.Str("position", at.String()).Str("id", e.GetMessageId()).Bytes("key", e.GetOrderingKey())
	r.Num("attempts", int64(d.GetDeliveries())).Num("failures", int64(d.GetFailures())).
		Str("reason", reasonText(d.GetReason()))
	r.Str("error", d.GetError()).Num("died_ms", d.GetDiedMs()).As("died", cli.ClockText(d.GetDiedMs(), time.Local))
	return r.Bytes("payload", e.GetPayload())
}

func reasonText(r almanacv1.DeadReason) string { return cli.EnumText(r, "DEAD_REASON_") }

func letterText(topic string, d *almanacv1.DeadLetter) string {
	e := d.GetEvent()
	text := fmt.Sprintf("%s/%d #%d died %s, %d attempts, %s", topic, d.GetPartition(), d.GetNumber(),
		cli.ClockText(d.GetDiedMs(), time.Local), d.GetDeliveries(), reasonText(d.GetReason()))
	if d.GetError() != "" {
		text += ": " + cli.Printable([]byte(d.GetError()))
	}
	return text + idAndKeyText(e.GetMessageId(), e.GetOrderingKey()) + " " + cli.Printable(e.GetPayload())
}
