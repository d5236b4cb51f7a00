package events

import (
	"bufio"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// replayFlags are the flags of event replay.
type replayFlags struct {
	filter          filterFlags
	position, token string
	partition       uint32
	group           string
	rate            int
	o               client.ReplayOptions
}

func (f *replayFlags) options(cmd *cobra.Command) (zone *time.Location, err error) {
	if f.o.Filter, zone, err = f.filter.filter(cli.ParsePast); err != nil {
		return nil, err
	}
	f.o.Partition = cli.Given(cmd, "partition", &f.partition)
	switch {
	case f.position != "" && f.o.Partition == nil:
		return nil, cli.Usage(errors.New("--position goes with --partition"),
			"name both, as `almanac event list` shows them")
	case f.position != "" && (f.filter.from != "" || f.token != ""):
		return nil, cli.Usagef("--position, --from and --token each say where the replay begins")
	case f.rate < 0 || f.rate == 0 && cmd.Flags().Changed("rate"):
		return nil, cli.Usagef("--rate is at least 1")
	case f.rate > 0 && f.group == "":
		return nil, cli.Usage(errors.New("--rate goes with --group"), "use --speed for events that are printed")
	case f.o.Count < 0 || f.o.Count == 0 && cmd.Flags().Changed("count"):
		return nil, cli.Usagef("--count is at least 1")
	case !(f.o.Speed >= 0) || math.IsInf(f.o.Speed, 0) || f.o.Speed == 0 && cmd.Flags().Changed("speed"):
		return nil, cli.Usage(errors.New("--speed is above 0"),
			"1 is the rhythm in which the events fell due; leave it out for full speed")
	}
	if f.position != "" {
		if f.o.From, err = parsePosition(f.position); err != nil {
			return nil, err
		}
	}
	token, err := hex.DecodeString(f.token)
	if err != nil {
		return nil, cli.Usage(fmt.Errorf("--token %q is none", f.token),
			"use the one that an interrupted replay printed")
	}
	f.o.Token = &token
	return zone, nil
}

func newEventReplayCommand(a *cli.App) *cobra.Command {
	var f replayFlags
	cmd := &cobra.Command{
		Use:   "replay TOPIC",
		Short: "Print the events that were due, once more",
		Long: `Print the events of a topic that are due, in the order of their due times, whether groups
have acked them or not. Events must fit all flags that are given. Cancelled ones do not
come again. With --speed they come in the rhythm in which they fell due: 1 is as fast as
they did, 60 shows an hour in a minute.

With --group they are not printed: the group gets them again, whatever became of them there,
as fast as its members handle them. Other groups do not notice.

A replay that is interrupted prints a token, with which the same command goes on.`,
		Example: "almanac event replay reminders --from 'yesterday 9:00' --to 'yesterday 10:00' --speed 60\nalmanac " +
			"event replay reminders --id-prefix order-17/ --group mail",
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			zone, err := f.options(cmd)
			if err != nil {
				return err
			}
			f.o.Gone = func(last time.Time) {
				fmt.Fprintf(a.Err,
					"the topic has deleted events that fell due up to %s; the replay begins behind them\n",
					cli.ClockText(last.UnixMilli(), zone))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if f.group == "" {
					return replay(cmd, a, c, args[0], &f.o, zone)
				}
				err := a.RunWithCount("replayed", (&cli.Record{}).Str("topic", args[0]).Str("group", f.group),
					func(progress func(uint64)) error {
						return c.Groups.Replay(cmd.Context(), args[0], f.group, f.o, f.rate, progress)
					})
				return printResumeToken(a, err, &f.o)
			})
		},
	}
	flags := cmd.Flags()
	f.filter.add(flags)
	flags.StringVar(&f.position, "position", "", "begin with this position of --partition, in place of --from")
	flags.Uint32Var(&f.partition, "partition", 0, "only this partition (default: all)")
	flags.IntVar(&f.o.Count, "count", 0, "most events (default: all)")
	flags.Float64Var(&f.o.Speed, "speed", 0, "times as fast as the events fell due (default: as fast as possible)")
	flags.StringVar(&f.group, "group", "", "have this group get the events again, in place of printing them")
	flags.IntVar(&f.rate, "rate", 0, "with --group: most events in a second (default: no limit)")
	flags.StringVar(&f.token, "token", "", "go on where an interrupted replay ended, with its other flags")
	return cmd
}

// replay prints the events, each as soon as it comes.
func replay(
	cmd *cobra.Command, a *cli.App, c *client.Client, topic string, o *client.ReplayOptions, zone *time.Location,
) error {
	out, n := bufio.NewWriter(a.Out), 0
	for e, err := range c.Events.Replay(cmd.Context(), topic, *o) {
		if err == nil {
			err = a.Emit(out, storedRecord(topic, &e), storedText(topic, &e, zone))
		}
		if err == nil && (o.Speed > 0 || o.Follow) {
			err = out.Flush()
		}
		if err != nil {
			return printResumeToken(a, errors.Join(err, out.Flush()), o)
		}
		n++
	}
	if n == 0 && !a.JSON() {
		fmt.Fprintln(a.Err, "no such event is due")
	}
	return out.Flush()
}

// printResumeToken says how to go on with a replay that failed, and returns err.
func printResumeToken(a *cli.App, err error, o *client.ReplayOptions) error {
	if err != nil && o.Token != nil && len(*o.Token) > 0 {
		text := hex.EncodeToString(*o.Token)
		_ = a.Emit(a.Err, (&cli.Record{}).Str("token", text), "go on with --token "+text)
	}
	return err
}
