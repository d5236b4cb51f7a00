package events

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// cancelFlags are the flags of event cancel: they name one event or select many.
type cancelFlags struct {
	ref         refFlags
	filter      filterFlags
	all, dryRun bool
}

func newEventCancelCommand(a *cli.App) *cobra.Command {
	var f cancelFlags
	cmd := &cobra.Command{
		Use:   "cancel TOPIC",
		Short: "Take events back",
		Long: `Take an event back that --id names, or --at-position and --partition, and say what became
of it: "cancelled" if it was still to come, "withdrawn" if it was due and nobody had got it
yet, "handed_out" if a subscriber may have got it, "already_cancelled", or "not_found". Its
message id stays taken.

Without these flags, take back all events that are still to come and fit the other flags, or
with --all every one. --dry-run only says how many there are. If the command is interrupted,
repeat it: it goes on with the events that are left.`,
		Example: "almanac event cancel reminders --id order-17/call\nalmanac event cancel reminders --id-prefix " +
			"order-17/ --dry-run",
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.ref.id != "" || f.ref.position != "" || cmd.Flags().Changed("partition") {
				return f.cancelOne(cmd, a, args[0])
			}
			for _, name := range []string{"id", "at-position", "key", "id-prefix", "from", "to"} {
				// probably an unset shell variable
				if flag := cmd.Flags().Lookup(name); flag.Changed && flag.Value.String() == "" {
					return cli.Usage(fmt.Errorf("--%s must not be empty", name),
						"give it a value, or omit it to cancel more events")
				}
			}
			return f.cancelMany(cmd, a, args[0])
		},
	}
	f.ref.add(cmd.Flags())
	f.filter.addOthers(cmd.Flags())
	cmd.Flags().BoolVar(&f.all, "all", false, "all events that are still to come")
	cmd.Flags().BoolVar(&f.dryRun, "dry-run", false, "only say how many events would be cancelled")
	return cmd
}

func (f *cancelFlags) cancelOne(cmd *cobra.Command, a *cli.App, topic string) error {
	ref, err := f.ref.ref(cmd)
	if err != nil {
		return err
	}
	for _, name := range []string{"from", "to", "id-prefix", "header", "all", "dry-run"} {
		if cmd.Flags().Changed(name) {
			return cli.Usagef("--%s selects many events, and another flag names one", name)
		}
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		changes, err := c.Events.Cancel(cmd.Context(), topic, ref)
		if err != nil {
			return err
		}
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
		return cli.Usagef("--all excludes flags that select some events")
	case !some && !f.all:
		return cli.Usage(fmt.Errorf("the events are not named"),
			"use --id for one, flags like --id-prefix or --to for some, or --all")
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
