package events

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// cancelFlags are the flags of `event cancel`. They either identify one event or select many.
type cancelFlags struct {
	ref         refFlags
	filter      filterFlags
	all, dryRun bool
}

func newEventCancelCommand(a *cli.App) *cobra.Command {
	var f cancelFlags
	cmd := &cobra.Command{
		Use:   "cancel TOPIC",
		Short: "Cancel one event, or all pending events that match a filter",
		Long: `Cancel one event, or all pending events that match a filter. An event is pending until its due
time.

To cancel one event, identify it in one of two ways:
  - By message ID: pass --id. If the event has an ordering key, also pass --key.
  - By position (its place in a partition): pass --partition and --at-position. Both values
    are printed by "almanac event publish" and "almanac event list".

The command then prints one of these results:
  cancelled          the event was pending, and will not be delivered
  withdrawn          the event was already due, but was cancelled before any delivery
  handed_out         too late: a subscriber may already have received the event
  already_cancelled  the event was cancelled earlier
  not_found          there is no such event

The message ID of a cancelled event stays reserved. Publishing that ID again has no effect.

To cancel many pending events, select them with the filters --from, --to, --id-prefix, --key and
--header. To cancel every pending event, pass --all. If the command is interrupted, run it again
to cancel the remaining events.`,
		Example: `almanac event cancel reminders --id order-17/call
almanac event cancel reminders --id-prefix order-17/ --dry-run`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.ref.id != "" || f.ref.position != "" || cmd.Flags().Changed("partition") {
				return f.cancelOne(cmd, a, args[0])
			}
			for _, name := range []string{"id", "at-position", "key", "id-prefix", "from", "to"} {
				// An empty value is probably an unset shell variable. Ignoring the flag would
				// cancel more events than intended.
				if flag := cmd.Flags().Lookup(name); flag.Changed && flag.Value.String() == "" {
					return cli.Usage(fmt.Errorf("--%s must not be empty", name),
						"give the flag a value, or omit the flag to cancel events without that filter")
				}
			}
			return f.cancelMany(cmd, a, args[0])
		},
	}
	f.ref.add(cmd.Flags())
	f.filter.addOthers(cmd.Flags())
	cmd.Flags().BoolVar(&f.all, "all", false, "cancel all pending events of the topic")
	cmd.Flags().BoolVar(&f.dryRun, "dry-run", false, "only print how many events would be cancelled")
	return cmd
}

func (f *cancelFlags) cancelOne(cmd *cobra.Command, a *cli.App, topic string) error {
	ref, err := f.ref.ref(cmd)
	if err != nil {
		return err
	}
	for _, name := range []string{"from", "to", "id-prefix", "header", "all", "dry-run"} {
		if cmd.Flags().Changed(name) {
			return cli.Usagef(
				"--%s is for cancelling many events, so it cannot be combined with --id, --at-position or --partition",
				name)
		}
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		changes, err := c.Events.Cancel(cmd.Context(), topic, ref)
		if err != nil {
			return err
		}
		f.ref.noteMissingKey(a, changes[0].Answer)
		return a.Emit(a.Out, (&cli.Record{}).Str("answer", string(changes[0].Answer)), string(changes[0].Answer))
	})
}

func (f *cancelFlags) cancelMany(cmd *cobra.Command, a *cli.App, topic string) error {
	f.filter.key = f.ref.key
	filter, _, err := f.filter.filter(cli.ParseWhen)
	if err != nil {
		return err
	}
	some := !filter.From.IsZero() || !filter.To.IsZero() || filter.IDPrefix != "" || f.filter.key != "" ||
		len(filter.Headers) > 0
	switch {
	case some && f.all:
		return cli.Usagef("--all cannot be combined with flags that filter events")
	case !some && !f.all:
		return cli.Usage(fmt.Errorf("no events are selected"),
			"pass --id to cancel one event, a filter such as --id-prefix to cancel several, or --all to cancel every "+
				"pending event")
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
		}
		return errors.Join(err, a.Emit(a.Out, r, text))
	})
}

func eventCount(n uint64) string {
	if n == 1 {
		return "1 event"
	}
	return fmt.Sprintf("%d events", n)
}
