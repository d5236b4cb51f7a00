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
		Short: "Print events as they fall due, for everybody who watches",
		Long: `Print the events of a topic as they fall due, in the order of their due times, until
you interrupt the command. Everybody who watches sees each event, and no group notices.
Events must fit all flags that are given. If a node fails, the command goes on at
another one, without a gap.`,
		Example: "almanac event tail reminders\nalmanac event tail reminders --from 9:00 --id-prefix order-17/",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.to != "" {
				return cli.Usage(errors.New("--to does not go with what is still to fall due"),
					"use `almanac event replay`")
			}
			if o.Count < 0 || o.Count == 0 && cmd.Flags().Changed("count") {
				return cli.Usagef("--count is at least 1")
			}
			var zone *time.Location
			var err error
			if o.Filter, zone, err = f.filter(cli.ParsePast); err != nil {
				return err
			}
			o.Gone = func(last time.Time) {
				fmt.Fprintf(a.Err, "the topic has deleted events that fell due up to %s and were not shown\n",
					cli.ClockText(last.UnixMilli(), zone))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				err := replay(cmd, a, c, args[0], &o, zone)
				if cmd.Context().Err() != nil && o.Count == 0 {
					return nil // the user ended the command, and nothing is missing
				}
				return err
			})
		},
	}
	f.add(cmd.Flags())
	cmd.Flags().IntVar(&o.Count, "count", 0, "return after this many events (default: never)")
	return cmd
}
