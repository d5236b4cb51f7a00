package events

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newEventTailCommand(a *cli.App) *cobra.Command {
	var f filterFlags
	o := client.ReplayOptions{Follow: true}
	cmd := &cobra.Command{
		Use:   "tail TOPIC",
		Short: "Print events as they become due, without consuming them",
		Long: `Print the events of a topic as they become due, until you interrupt the command. The command
does not consume the events, and does not affect any consumer group. If you run it several times
in parallel, each instance sees every event.

If you pass several filters, an event must match all of them. If a node fails, the command
continues on another node without missing events.`,
		Example: "almanac event tail reminders\nalmanac event tail reminders --from 9:00 --id-prefix order-17/",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.to != "" {
				return cli.Usage(errors.New("--to cannot be used with tail, which follows new events indefinitely"),
					"to read events up to a given time, use `almanac event replay`")
			}
			if o.Count < 0 || o.Count == 0 && cmd.Flags().Changed("count") {
				return cli.Usagef("--count must be at least 1")
			}
			var zone *time.Location
			var err error
			if o.Filter, zone, err = f.filter(cli.ParsePast); err != nil {
				return err
			}
			o.Gone = func(last time.Time) {
				fmt.Fprintf(a.Err, "some events were missed: the topic deleted the events due at or before %s before "+
					"they could be printed\n",
					cli.ClockText(last.UnixMilli(), zone))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				err := replay(cmd, a, c, args[0], &o, zone)
				if cmd.Context().Err() != nil && o.Count == 0 {
					return nil // without --count, an interrupt is the normal way to stop
				}
				return err
			})
		},
	}
	f.add(cmd.Flags())
	cmd.Flags().IntVar(&o.Count, "count", 0, "exit after this many events (default: no limit)")
	return cmd
}
