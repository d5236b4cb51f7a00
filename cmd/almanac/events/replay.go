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

// replayFlags are the flags of `almanac event replay`.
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
		return nil, cli.Usage(errors.New("--position requires --partition"),
			"pass both --partition and --position, as shown by `almanac event list`")
	case f.position != "" && (f.filter.from != "" || f.token != ""):
		return nil, cli.Usagef(
			"--position cannot be combined with --from or --token: each sets where the replay starts")
	case f.rate < 0 || f.rate == 0 && cmd.Flags().Changed("rate"):
		return nil, cli.Usagef("--rate must be at least 1")
	case f.rate > 0 && f.group == "":
		return nil, cli.Usage(errors.New("--rate requires --group"),
			"add --group; or, to control how fast events are printed, use --speed instead of --rate")
	case f.o.Count < 0 || f.o.Count == 0 && cmd.Flags().Changed("count"):
		return nil, cli.Usagef("--count must be at least 1")
	case !(f.o.Speed >= 0) || math.IsInf(f.o.Speed, 0) || f.o.Speed == 0 && cmd.Flags().Changed("speed"):
		return nil, cli.Usage(errors.New("--speed must be greater than 0"),
			"use 1 for the original pace, or omit the flag for full speed")
	}
	if f.position != "" {
		if f.o.From, err = parsePosition(f.position); err != nil {
			return nil, err
		}
	}
	token, err := hex.DecodeString(f.token)
	if err != nil {
		return nil, cli.Usage(fmt.Errorf("--token %q is not a valid resume token", f.token),
			"use the token that the interrupted replay printed")
	}
	f.o.Token = &token
	return zone, nil
}

func newEventReplayCommand(a *cli.App) *cobra.Command {
	var f replayFlags
	cmd := &cobra.Command{
		Use:   "replay TOPIC",
		Short: "Print past events again, or redeliver them to a consumer group",
		Long: `Print past events again, or redeliver them to a consumer group. The command reads the events
that are already due, in order of due time. It includes events that consumer groups have
acknowledged, and omits cancelled events. If you pass several filters, an event must match all
of them.

By default, events are printed as fast as possible. With --speed, the command pauses between
events according to their due times. --speed 1 replays at the original pace, and --speed 60
replays an hour in one minute.

With --group, the events are delivered to that consumer group instead of being printed. The
group receives them as fast as it can process them, even if it has processed them before. Other
groups are not affected. An event that a member is still processing is not replayed; the command
reports such events separately.

If the replay is interrupted, it prints a resume token. To continue, run the same command again
and pass the token with --token.`,
		Example: `almanac event replay reminders --from 'yesterday 9:00' --to 'yesterday 10:00' --speed 60
almanac event replay reminders --id-prefix order-17/ --group mail`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			zone, err := f.options(cmd)
			if err != nil {
				return err
			}
			f.o.Gone = func(last time.Time) {
				fmt.Fprintf(a.Err,
					"the topic no longer retains events that were due at or before %s; the replay starts after "+
						"that time\n",
					cli.ClockText(last.UnixMilli(), zone))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if f.group == "" {
					return replay(cmd, a, c, args[0], &f.o, zone)
				}
				return f.replayToGroup(cmd, a, c, args[0])
			})
		},
	}
	flags := cmd.Flags()
	f.filter.add(flags)
	flags.StringVar(&f.position, "position", "", "start at this event position, such as 1797518888444-0. Requires "+
		"--partition, and cannot be combined with --from")
	flags.Uint32Var(&f.partition, "partition", 0, "replay only this partition (default: all)")
	flags.IntVar(&f.o.Count, "count", 0, "maximum number of events to replay (default: all)")
	flags.Float64Var(&f.o.Speed, "speed", 0,
		"replay speed relative to the original pace; 2 means twice as fast (default: as fast as possible)")
	flags.StringVar(&f.group, "group", "", "deliver the events to this consumer group instead of printing them")
	flags.IntVar(&f.rate, "rate", 0, "with --group: maximum number of events to deliver per second (default: no limit)")
	flags.StringVar(&f.token, "token", "",
		"resume token that an interrupted replay printed. Pass the same other flags as in that replay")
	return cmd
}

// replayToGroup redelivers the events to f.group, and prints how many were replayed and left out.
func (f *replayFlags) replayToGroup(cmd *cobra.Command, a *cli.App, c *client.Client, topic string) error {
	record, running := (&cli.Record{}).Str("topic", topic).Str("group", f.group), uint64(0)
	f.o.Running = func(events uint64) { running = events }
	err := a.RunWithCount("replayed", record, func(progress func(uint64)) error {
		err := c.Groups.Replay(cmd.Context(), topic, f.group, f.o, f.rate, progress)
		if running > 0 {
			record.Num("running", int64(running))
		}
		return err
	})
	if running > 0 && !a.JSON() {
		fmt.Fprintf(a.Err, "%d still running, and not replayed; a job can be replayed after the group has acked it\n",
			running)
	}
	return printResumeToken(a, err, &f.o)
}

// replay prints the replayed events. If o.Speed or o.Follow is set, it flushes the output after
// each event.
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
		fmt.Fprintln(a.Err, "no due events match")
	}
	return out.Flush()
}

// printResumeToken prints the token with which a failed replay can be resumed, and returns err.
func printResumeToken(a *cli.App, err error, o *client.ReplayOptions) error {
	if err != nil && o.Token != nil && len(*o.Token) > 0 {
		text := hex.EncodeToString(*o.Token)
		_ = a.Emit(a.Err, (&cli.Record{}).Str("token", text),
			"to resume, which may repeat the last events, add --token "+text)
	}
	return err
}
