package events

import (
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newEventCountCommand(a *cli.App) *cobra.Command {
	var f selectorFlags
	var by string
	var exact bool
	cmd := &cobra.Command{
		Use:   "count TOPIC",
		Short: "Count the events of a topic, optionally per minute, hour or day",
		Long: `Count the events of a topic. By default, the command counts only pending events, which are
events that are not due yet. To count due events, use --state. To get a separate count for each
minute, hour or day, use --by.

Large counts may be estimates, which are marked with ~. The command starts to estimate after it
has read 200,000 events. To get exact counts, pass --exact.

With --group and --state, the command counts that consumer group's jobs exactly. With --by error,
it groups them by their last error, and ignores the numbers and IDs in its text. It shows the
500 most frequent errors. If there are more, their counts are lower bounds.`,
		Example: `almanac event count reminders --by hour --to 'tomorrow 23:59'
almanac event count reminders --group mail --state dead --by error`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.readsJobs(cmd) || by == "error" {
				return countJobs(cmd, a, args[0], &f, by)
			}
			filter, zone, err := f.filter(parserForState(f.state))
			if err == nil {
				err = filterState(&filter, f.state)
			}
			if err != nil {
				return err
			}
			step, ok := map[string]client.EventStep{
				"": client.AllTogether, "minute": client.ByMinute, "hour": client.ByHour, "day": client.ByDay,
			}[by]
			if !ok {
				return cli.Usagef("--by must be minute, hour or day, not %q", by)
			}
			o := client.CountOptions{By: step, Exact: exact}
			if step != client.AllTogether {
				if o.TimeZone, err = cli.NameOfZone(zone); err != nil {
					return err
				}
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				counts, err := c.Events.Count(cmd.Context(), args[0], filter, o)
				if err != nil {
					return err
				}
				return showCounts(a, counts, step, zone)
			})
		},
	}
	f.addForReading(cmd, "count")
	cmd.Flags().StringVar(&by, "by", "",
		"print a separate count for each \"minute\", \"hour\" or \"day\" of due time; with --group, for each \"error\"")
	cmd.Flags().BoolVar(&exact, "exact", false, "read every event instead of estimating large counts")
	return cmd
}

// parserForState returns the parser for the flags --from and --to. Due events lie in the past. So
// with --state due, a value such as "monday" means last Monday instead of next Monday.
func parserForState(state string) cli.TimeParser {
	if state == "due" {
		return cli.ParsePast
	}
	return cli.ParseBound
}

// filterState restricts f to the events in the state that --state specifies.
func filterState(f *client.EventFilter, state string) error {
	switch state {
	case "pending":
	case "due":
		f.Due = true
	case "all":
		f.All = true
	default:
		return cli.Usagef("--state must be pending, due or all, not %q", state)
	}
	return nil
}

// showCounts prints the counts. On a terminal it adds a histogram.
func showCounts(a *cli.App, counts []client.EventCount, step client.EventStep, zone *time.Location) error {
	maxCount := uint64(1)
	for _, c := range counts {
		maxCount = max(maxCount, c.Events)
	}
	const width = 50
	layout := map[client.EventStep]string{
		client.ByMinute: "Mon 2006-01-02 15:04", client.ByHour: "Mon 2006-01-02 15:04", client.ByDay: "Mon 2006-01-02",
	}[step]
	records := make([]*cli.Record, len(counts))
	for i, c := range counts {
		r := &cli.Record{}
		if step != client.AllTogether {
			r.Num("start", c.Start.UnixMilli()).Shown(c.Start.In(zone).Format(layout))
		}
		about := ""
		if c.Estimated {
			about = "~"
		}
		r.Num("count", int64(c.Events)).Shown(fmt.Sprint(about, c.Events)).Num("bytes", int64(c.Bytes)).
			Shown(about+cli.ByteCount(c.Bytes)).Flag("estimated", c.Estimated)
		if step != client.AllTogether && !a.JSON() && cli.IsTerminal(a.Out) {
			r.Column("", strings.Repeat("█", int((c.Events*width+maxCount-1)/maxCount)), &cli.Record{})
		}
		records[i] = r
	}
	return a.List(records)
}
