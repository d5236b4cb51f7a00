package events

import (
	"bufio"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// refFlags are the flags that identify one event.
type refFlags struct {
	id, key, position string
	partition         uint32
}

func (f *refFlags) add(flags *pflag.FlagSet) {
	flags.Uint32Var(&f.partition, "partition", 0, "partition that contains the event. Use with --at-position")
	f.addOthers(flags)
}

// addOthers adds all flags except --partition, for a command that gets it from letterFlags.
func (f *refFlags) addOthers(flags *pflag.FlagSet) {
	flags.StringVar(&f.id, "id", "", "message ID of the event")
	flags.StringVar(&f.key, "key", "", "ordering key of the event. Without it, the command searches for the ID")
	flags.StringVar(&f.position, "at-position", "",
		"position of the event in its partition, such as 1797518888444-0. Requires --partition")
}

// ref returns a reference to the event that the flags identify.
func (f *refFlags) ref(cmd *cobra.Command) (client.EventRef, error) {
	placed := cmd.Flags().Changed("partition")
	switch {
	case f.id != "" && (f.position != "" || placed):
		return client.EventRef{}, cli.Usagef("--id cannot be combined with --at-position or --partition")
	case f.id != "":
		return client.EventRef{MessageID: f.id, OrderingKey: []byte(f.key), Exact: cmd.Flags().Changed("key")}, nil
	case f.key != "":
		return client.EventRef{}, cli.Usage(errors.New("--key alone does not identify an event"),
			"add the event's message ID with --id")
	case f.position == "" || !placed:
		return client.EventRef{}, cli.Usage(errors.New("no event is specified"),
			"identify the event with --id, or with both --at-position and --partition")
	}
	at, err := parsePosition(f.position)
	return client.EventRef{Partition: f.partition, Handle: at}, err
}

// refMessage converts a reference to its form in the API.
func refMessage(ref client.EventRef) *almanacv1.EventRef {
	if ref.MessageID != "" {
		return &almanacv1.EventRef{MessageId: ref.MessageID, OrderingKey: ref.OrderingKey, Search: new(!ref.Exact)}
	}
	handle := &almanacv1.Position{DueMs: ref.Handle.DueMS, Sequence: ref.Handle.Sequence}
	return &almanacv1.EventRef{Partition: ref.Partition, Handle: handle}
}

func parsePosition(s string) (p client.Position, err error) {
	due, sequence, ok := strings.Cut(s, "-")
	if ok {
		p.DueMS, err = strconv.ParseInt(due, 10, 64)
	}
	if ok && err == nil {
		p.Sequence, err = strconv.ParseUint(sequence, 10, 64)
	}
	if !ok || err != nil {
		return p, cli.Usage(fmt.Errorf("%q is not a valid position", s),
			"use a position such as 1797518888444-0, as printed by `almanac event publish`")
	}
	return p, nil
}

// filterFlags are the flags that select events.
type filterFlags struct {
	from, to, idPrefix, key, tz string
	headers                     []string
	task                        taskFlag
}

func (f *filterFlags) add(flags *pflag.FlagSet) {
	flags.StringVar(&f.key, "key", "", "select events with this ordering key")
	f.addOthers(flags)
}

// addOthers adds all filter flags except --key. It is for commands that already get --key from
// refFlags.
func (f *filterFlags) addOthers(flags *pflag.FlagSet) {
	flags.StringVar(&f.from, "from", "", "select events due at or after this time, such as \"tomorrow 9:00\"")
	flags.StringVar(&f.to, "to", "", "select events due before this time")
	flags.StringVar(&f.tz, "tz", "",
		"time zone for --from, --to and printed times, such as Europe/Berlin or +01:00 (default: local)")
	flags.StringVar(&f.idPrefix, "id-prefix", "", "select events whose message ID has this prefix")
	flags.StringArrayVar(&f.headers, "header", nil,
		"select events that have this header, written as NAME=VALUE. If you repeat the flag, an event must have all "+
			"the headers")
	flags.Var(&f.task, "task", "select the jobs of the task or workflow with this name; short for --header task=NAME")
}

// filter returns the event filter that the flags describe, and the time zone that --tz selects. The
// function `parse` parses the times in --from and --to.
func (f *filterFlags) filter(parse cli.TimeParser) (filter client.EventFilter, zone *time.Location, err error) {
	if zone, err = cli.ZoneNamed(f.tz); err != nil {
		return filter, nil, err
	}
	filter = client.EventFilter{IDPrefix: f.idPrefix, OrderingKey: []byte(f.key)}
	now := time.Now()
	if f.from != "" {
		if filter.From, err = parse(f.from, now, zone); err != nil {
			return filter, nil, err
		}
	}
	if f.to != "" {
		if filter.To, err = parse(f.to, now, zone); err != nil {
			return filter, nil, err
		}
		if !filter.To.After(filter.From) {
			return filter, nil, cli.Usagef("--to must be later than --from")
		}
	}
	filter.Headers, err = parseHeaders(f.headers)
	if f.task != "" {
		filter.Headers = append(filter.Headers, client.Header{Name: taskHeader, Value: []byte(f.task)})
	}
	return filter, zone, err
}

// parseHeaders parses the values of the flag --header.
func parseHeaders(flags []string) (headers []client.Header, err error) {
	for _, h := range flags {
		name, value, ok := strings.Cut(h, "=")
		if !ok {
			return nil, cli.Usagef("--header must have the form NAME=VALUE, not %q", h)
		}
		// Trim spaces only if there is one before the "=", as in "a = b". In "a= b", the space is
		// part of the value.
		if strings.HasSuffix(name, " ") {
			name, value = strings.TrimSpace(name), strings.TrimSpace(value)
		}
		headers = append(headers, client.Header{Name: name, Value: []byte(value)})
	}
	return headers, nil
}

func newEventListCommand(a *cli.App) *cobra.Command {
	var f selectorFlags
	var limit int
	cmd := &cobra.Command{
		Use:   "list TOPIC",
		Short: "List the events of a topic, or the jobs of a consumer group",
		Long: `List the events of a topic in order of due time. By default, the command lists only pending
events, which are events that are not due yet. To list due events, use --state. If you pass
several filters, an event must match all of them. Listing does not consume events.

With --group, the command lists that consumer group's jobs in the given states, by partition:
  pending   the event is not due yet
  ready     the job waits only for a member, a limit, or an earlier event with its key
  running   a member is processing the event; shows the member, the start and the ack deadline
  backoff   the job has failed; shows the time of its next attempt
  snoozed   the job sleeps, waits or was postponed; shows when it wakes at the latest
  dead      the event is in the dead-letter queue; shows its number there
  retrying  the job waits for another attempt, for any reason; cannot be combined with others

With --state succeeded, it lists the jobs that have succeeded, the newest first. That covers
workflows, and jobs that have stored a result, a step or their progress. With --state expired, it
lists those that could not start in time.

Each job also shows its task, its attempt number, its number of failures and its last error. To
run a retrying or dead job now, use "almanac event retry".

To copy events, list them with -o json and without --group, and pass that output to
"almanac event publish --file".`,
		Example: `almanac event list reminders --to 'tomorrow 9:00'
almanac event list reminders --id-prefix order-17/ --state all
almanac event list reminders --group mail --state dead,backoff --error-contains 'timed out'
almanac event list reminders --group mail --state succeeded --limit 20`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if limit < 0 || limit == 0 && cmd.Flags().Changed("limit") {
				return cli.Usagef("--limit must be at least 1")
			}
			if f.readsJobs(cmd) {
				return listJobs(cmd, a, args[0], &f, limit)
			}
			filter, zone, err := f.filter(parserForState(f.state))
			if err != nil {
				return err
			}
			if err := filterState(&filter, f.state); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				out := bufio.NewWriter(a.Out)
				for e, err := range c.Events.List(cmd.Context(), args[0], filter, limit) {
					if err == nil {
						err = a.Emit(out, storedRecord(args[0], &e), storedText(args[0], &e, zone))
					}
					if err != nil {
						return errors.Join(err, out.Flush())
					}
				}
				return out.Flush()
			})
		},
	}
	f.addForReading(cmd, "list")
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of events to list (default: all)")
	return cmd
}

func storedRecord(topic string, e *client.StoredEvent) *cli.Record {
	r := (&cli.Record{}).Str("topic", topic).Num("partition", int64(e.Partition)).Str("position", e.Position.String())
	r.Str("handle", e.Handle.String()).Str("id", e.MessageID).Bytes("key", e.OrderingKey).Str("state", string(e.State))
	r.Num("due_ms", e.Position.DueMS).As("due", cli.ClockText(e.Position.DueMS, time.Local)).Num("size", int64(e.Size))
	r.Headers(e.Headers).Bytes("payload", e.Payload)
	if len(e.OnlyIf.Compares) > 0 {
		r.Str("only_if", e.OnlyIf.String()).Str("keyspace", e.OnlyIf.Keyspace).Num("decided", int64(e.Decided))
	} else if e.OnlyIfHidden {
		r.Flag("only_if_hidden", true).Num("decided", int64(e.Decided))
	}
	return r
}

func storedText(topic string, e *client.StoredEvent, zone *time.Location) string {
	text := fmt.Sprintf("%s/%d %s due %s", topic, e.Partition, e.Position, cli.ClockText(e.Position.DueMS, zone))
	if e.State == client.EventCancelled || e.State == client.EventSkipped {
		text += " " + string(e.State)
	}
	text += idAndKeyText(e.MessageID, e.OrderingKey) + taskText(e.Headers)
	if len(e.OnlyIf.Compares) > 0 {
		text += " only if " + cli.Printable([]byte(e.OnlyIf.String()))
	} else if e.OnlyIfHidden {
		text += " only if (hidden)"
	}
	return text + " " + cli.Printable(e.Payload)
}

func newEventRescheduleCommand(a *cli.App) *cobra.Command {
	var ref refFlags
	var when whenFlags
	var payload string
	cmd := &cobra.Command{
		Use:   "reschedule TOPIC --id ID",
		Short: "Change the due time of a pending event",
		Long: `Change the due time of a pending event. An event is pending until its due time. Set the new due
time with --at or --in. To make the event due now, pass --in 0s.

Identify the event in one of two ways:
  - By message ID: pass --id. If several ordering keys have that ID, also pass --key.
  - By position (its place in a partition): pass --partition and --at-position. Both values
    are printed by "almanac event publish" and "almanac event list".

The command prints one of these results:
  moved              the event was rescheduled; its new position is also printed
  already_due        the event is already due, and was not changed
  already_cancelled  the event was cancelled earlier
  not_found          there is no such event`,
		Example: "almanac event reschedule reminders --id order-17/call --in 2h",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			event, err := ref.ref(cmd)
			if err != nil {
				return err
			}
			to, zone, err := when.event(cmd)
			switch {
			case err != nil:
				return err
			case to.Due.IsZero() && !cmd.Flags().Changed("in"):
				return cli.Usagef("--at or --in is required")
			case cmd.Flags().Changed("payload"):
				to.Payload = []byte(payload)
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				change, err := c.Events.Reschedule(cmd.Context(), args[0], event, to)
				if err != nil {
					return err
				}
				r, text := (&cli.Record{}).Str("answer", string(change.Answer)), string(change.Answer)
				if change.Answer == client.AnswerMoved {
					r.Str("position", change.Position.String()).Num("due_ms", change.Position.DueMS)
					text = fmt.Sprintf("moved to %s/%d %s due %s",
						args[0], change.Partition, change.Position, cli.ClockText(change.Position.DueMS, zone))
				}
				return a.Emit(a.Out, r, text)
			})
		},
	}
	ref.add(cmd.Flags())
	when.add(cmd.Flags())
	cmd.Flags().StringVar(&payload, "payload", "", "replace the event's payload with this text")
	return cmd
}
