package events

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// subscribeFlags are the flags of event subscribe.
type subscribeFlags struct {
	group   string
	count   int
	timeout time.Duration
	exec    string // the shell command that handles each event; empty to print the events
	nackAll bool   // nack the events
	nack    client.NackOptions
	start   *almanacv1.GroupStart
	limits  policyFlags
	policy  *almanacv1.GroupPolicy
}

func newEventSubscribeCommand(a *cli.App) *cobra.Command {
	var f subscribeFlags
	var start string
	cmd := &cobra.Command{
		Use:   "subscribe TOPIC --group GROUP",
		Short: "Print due events as a member of a group, or run a command for each",
		Long: `Print each event that is delivered, then ack it. A line says topic and partition, position,
due time, how late the event came, and its payload. The command returns when its acks are
committed; what was delivered to it and not printed goes back to the group at once.

Do not pipe this output into a worker. An event is acked as soon as it is written to the
pipe, so a worker that dies loses the events that it has not handled yet. Use --exec.

--exec runs a shell command for each event, one at a time, with the payload on stdin. Exit
status 0 acks the event. Any other status nacks it, with the last line of stderr as its
error. The ack deadline is extended while the command runs, and --timeout or a signal lets
it finish. If the shell cannot run the command and none has succeeded yet, subscribe stops.
The environment has ALMANAC_EVENT_TOPIC, _GROUP, _PARTITION, _POSITION, _ID, _KEY, _DUE_MS,
_ATTEMPT, _FAILURES and _REPLAYED. The header trace-id is ALMANAC_EVENT_HEADER_TRACE_ID. A
value with a zero byte is in base64, in a variable whose name ends in _BASE64.

If there is no such group, it begins now: at the earliest event kept or where --start says,
and with the policy that the other flags say. A group that exists goes on where it is, and
must have that policy.

With --nack the command refuses the events instead. The group gets them again after a
pause; an event that fails too often goes to the group's dead letters, with --give-up at
once.`,
		Example: `almanac event subscribe reminders --group me --count 1
almanac event subscribe jobs --group workers --exec ./handle-job`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case f.group == "":
				return cli.Usage(errors.New("--group is missing"),
					"name the group whose progress counts; a new name makes a new group")
			case cmd.Flags().Changed("count") && f.count < 1:
				return cli.Usagef("--count is at least 1")
			case cmd.Flags().Changed("timeout") && f.timeout <= 0:
				return cli.Usagef("--timeout is above 0")
			case f.nackAll && cmd.Flags().Changed("exec"):
				return cli.Usagef("--nack and --exec cannot be combined: the command's exit status decides")
			case !f.nackAll && !cmd.Flags().Changed("exec") && f.nack != client.NackOptions{}:
				return cli.Usagef("--nack-delay, --give-up and --error go with --nack or --exec")
			case f.nack.Delay < 0:
				return cli.Usagef("--nack-delay is not negative")
			}
			if cmd.Flags().Changed("exec") {
				if err := checkCommand(f.exec); err != nil {
					return err
				}
			}
			var err error
			if f.start, err = parseStart(start); err != nil {
				return err
			}
			if f.policy, err = f.limits.policy(cmd); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				return f.subscribe(cmd.Context(), a, c, args[0])
			})
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&f.group, "group", "", "the group to be a member of")
	flags.IntVar(&f.count, "count", 0, "return after this many deliveries (default: never)")
	cli.SpanVar(flags, &f.timeout, "timeout", 0,
		"return after this time; with fewer events than --count the exit code is 3")
	flags.StringVar(&start, "start", "earliest",
		"where a new group starts: earliest, latest, a time, or with one partition a position")
	f.limits.add(flags)
	flags.StringVar(&f.exec, "exec", "",
		"shell command to run for each event, with the payload on stdin; exit status 0 acks")
	flags.BoolVar(&f.nackAll, "nack", false, "refuse the events instead of acking them")
	cli.SpanVar(flags, &f.nack.Delay, "nack-delay", 0,
		"with --nack or --exec: pause before the next delivery (default: as the group's policy says)")
	flags.BoolVar(&f.nack.GiveUp, "give-up", false,
		"with --nack or --exec: put the events into the dead letters at once")
	flags.StringVar(&f.nack.Error, "error", "", "with --nack or --exec: why, for who looks at the dead letters")
	return cmd
}

// finalAckTimeout is how long a subscription that ends waits until its last acks are committed.
// The cluster delivers events again if their acks are lost.
const finalAckTimeout = 5 * time.Second

// subscribe prints and acks events until it has printed --count of them, or --timeout has
// passed, or the command is interrupted.
func (f *subscribeFlags) subscribe(ctx context.Context, a *cli.App, c *client.Client, topic string) error {
	timed := ctx
	if f.timeout > 0 {
		var cancel context.CancelFunc
		timed, cancel = context.WithTimeout(ctx, f.timeout)
		defer cancel()
	}
	s, err := f.join(timed, c, topic, a.Err)
	if err != nil {
		return err
	}
	var received int
	if f.exec != "" {
		received, err = f.execute(ctx, timed, a, s)
	} else {
		received, err = f.drain(timed, a, s)
	}
	// The command's context may have ended, but the acks must still be committed.
	timeout := max(a.Timeout, time.Second)
	if ctx.Err() != nil {
		timeout = min(timeout, finalAckTimeout)
	}
	closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	closeErr := s.Close(closing)
	switch {
	case timed.Err() == nil || err != nil && client.ReasonOf(err) != client.ReasonDeadline &&
		client.ReasonOf(err) != client.ReasonCancelled:
		return errors.Join(err, closeErr)
	case closeErr != nil:
		return closeErr
	case ctx.Err() != nil && f.count > received:
		return fmt.Errorf("stopped after %d of %d events: %w", received, f.count, context.Cause(ctx))
	case ctx.Err() != nil || received > 0 && received >= f.count:
		return nil // the user ended the command, and nothing is missing
	case f.count == 0 && a.JSON():
		return nil // programs count the lines
	}
	e := &client.Error{Reason: client.ReasonDeadline, Remedy: "allow more time with --timeout"}
	if e.Message = fmt.Sprintf("%d of %d events came in %s",
		received, f.count, cli.SpanText(f.timeout)); received == 0 {
		e.Message = fmt.Sprintf("no event came in %s", cli.SpanText(f.timeout))
	}
	var notice *client.Error
	if errors.As(s.Notice(), &notice) {
		e.Message, e.Remedy = e.Message+": "+notice.Message, notice.Remedy
	} else {
		e.Message += nextDue(closing, c, topic)
	}
	if f.count == 0 { // no count was given
		_, err := fmt.Fprintln(a.Err, e.Message)
		return err
	}
	return e
}

// join makes the command a member of the group. A subscription can begin a group only at the
// earliest event or the latest, so join first makes one that starts elsewhere.
func (f *subscribeFlags) join(
	ctx context.Context, c *client.Client, topic string, warn io.Writer,
) (*client.Subscription, error) {
	o := client.SubscribeOptions{Topic: topic, Group: f.group, Prefetch: min(f.count, maxPublishEvents), Policy: f.policy}
	if f.exec != "" {
		o.Prefetch = 1 // events that wait behind a slow command could go to other members
	}
	switch f.start.GetRule() {
	case almanacv1.StartRule_START_RULE_LATEST:
		o.Start = client.Latest
	case almanacv1.StartRule_START_RULE_UNSPECIFIED:
		_, err := createGroup(ctx, c, warn,
			&almanacv1.GroupsCreateRequest{Topic: topic, Group: f.group, Start: f.start, Policy: f.policy})
		if err != nil && client.ReasonOf(err) != client.ReasonAlreadyExists {
			return nil, err
		}
	}
	return c.Events.Subscribe(ctx, o)
}

// nextDue says when the next event of the topic falls due. It returns "" if it cannot find out.
func nextDue(ctx context.Context, c *client.Client, topic string) string {
	ranges, err := c.Cluster.Ranges(ctx, "", topic)
	if err != nil {
		return ""
	}
	next := int64(0)
	for _, r := range ranges {
		if due := r.GetNextDueMs(); due != 0 && (next == 0 || due < next) {
			next = due
		}
		if r.GetLeader() == 0 {
			return "" // without a leader, the range's events are unknown
		}
	}
	if next == 0 {
		return "; none is pending"
	}
	return "; the next one falls due " + cli.ClockText(next, time.Local)
}

// drain prints events and acks or refuses them. It ends after f.count events, or never if that is
// 0.
func (f *subscribeFlags) drain(ctx context.Context, a *cli.App, s *client.Subscription) (received int, _ error) {
	out, count := bufio.NewWriter(a.Out), f.count
	for count == 0 || received < count {
		limit := maxPublishEvents
		if count > 0 {
			limit = min(limit, count-received)
		}
		batch, err := s.NextBatch(ctx, limit)
		if err != nil {
			return received, err
		}
		for _, e := range batch {
			if err := a.Emit(out, eventRecord(e), eventText(e)); err != nil {
				return received, err
			}
		}
		if err := out.Flush(); err != nil {
			return received, err
		}
		if err := f.settle(s, batch); err != nil {
			return received, err
		}
		received += len(batch)
	}
	return received, nil
}

func (f *subscribeFlags) settle(s *client.Subscription, events []*client.Event) error {
	if f.nackAll {
		return s.Nack(f.nack, events...)
	}
	return s.Ack(events...)
}

func eventRecord(e *client.Event) *cli.Record {
	r := (&cli.Record{}).Str("topic", e.Topic).Num("partition", int64(e.Partition))
	r.Str("position", e.Position.String()).Str("id", e.MessageID).Bytes("key", e.OrderingKey)
	r.Num("due_ms", e.Position.DueMS).Num("delivered_ms", e.ReceivedAt.UnixMilli())
	r.Num("lateness_ms", e.ReceivedAt.UnixMilli()-e.Position.DueMS)
	return r.Num("attempt", int64(e.Attempt)).Bytes("payload", e.Payload)
}

func eventText(e *client.Event) string {
	late := e.ReceivedAt.UnixMilli() - e.Position.DueMS
	text := fmt.Sprintf("%s/%d %s due %s %+dms",
		e.Topic, e.Partition, e.Position, cli.ClockText(e.Position.DueMS, time.Local), late)
	text += idAndKeyText(e.MessageID, e.OrderingKey)
	if e.Attempt > 1 {
		text += " attempt=" + strconv.Itoa(int(e.Attempt))
	}
	return text + " " + cli.Printable(e.Payload)
}
