package events

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// subscribeFlags are the flags of `almanac event subscribe`.
type subscribeFlags struct {
	group   string
	count   int
	timeout time.Duration
	exec    string // the shell command that handles each event; empty to print the events
	nackAll bool   // nack the printed events instead of acking them
	nack    client.NackOptions
	snooze  time.Duration // the delay after the handler has exited with statusSnooze; 0 to nack
	member  string
	start   *almanacv1.GroupStart
	limits  policyFlags
	policy  *almanacv1.GroupPolicy

	refusedJob bool // the subscription has ended because it received a job
}

func newEventSubscribeCommand(a *cli.App) *cobra.Command {
	var f subscribeFlags
	var start string
	cmd := &cobra.Command{
		Use:   "subscribe TOPIC --group GROUP",
		Short: "Receive events as a member of a consumer group, and print or process them",
		Long: `Receive events as a member of a consumer group, and print or process them.

Printing: by default, the command prints each event and then acknowledges (acks) it. Each line
shows the event's topic, partition, position in the partition, due time, delivery delay and
payload. Before the command exits, it waits until its acks are committed. Events that it
received but did not print go back to the group.

The command refuses to ack a job, which is an event with the header "task", because the job would
never run. It returns the job to the group, and exits. To watch a queue, use "almanac event tail".

Do not pipe this output into a worker program. Each event is acked as soon as it is written to
the pipe. If the worker dies, the events that it has not processed yet are lost. Use --exec
instead.

Processing: --exec takes a shell command, called the handler. The handler runs once per event,
one event at a time, and reads the payload from stdin.
  - If the handler exits with status 0, the event is acked.
  - With any other status, the event is rejected (nacked). The last line of the handler's
    stderr is recorded as the error message.
  - With --snooze, status 75 runs the event again later, and does not count as a failure.
  - While the handler runs, the event's ack deadline is extended automatically.
  - After a signal or --timeout, a running handler is allowed to finish.
  - If the shell cannot start the handler, the subscription stops. This check applies only
    until the handler's first successful run.

The handler receives the event's metadata in these environment variables:
  ALMANAC_EVENT_TOPIC      topic
  ALMANAC_EVENT_GROUP      consumer group
  ALMANAC_EVENT_PARTITION  partition
  ALMANAC_EVENT_POSITION   position in the partition, such as 1797518888444-0
  ALMANAC_EVENT_ID         message ID
  ALMANAC_EVENT_KEY        ordering key
  ALMANAC_EVENT_DUE_MS     due time, in milliseconds since 1970
  ALMANAC_EVENT_ATTEMPT    number of this delivery attempt
  ALMANAC_EVENT_FAILURES   number of failed attempts so far
  ALMANAC_EVENT_REPLAYED   "true" if the event is being replayed

Each event header also gets a variable. For example, the header "trace-id" becomes
ALMANAC_EVENT_HEADER_TRACE_ID. If a value contains a zero byte, the value is base64-encoded and
_BASE64 is appended to the variable's name.

Rejecting: --nack rejects the printed events instead of acking them. The group retries a nacked
event after a delay. After too many failures, the event moves to the group's dead-letter queue.
To move it there on the first nack, pass --give-up.

New groups: if the group does not exist, the command creates it. The group starts at the point
given by --start. Its delivery policy is set by --ack-deadline, --max-attempts,
--max-deliveries, --ordered, --retry-backoff and --retry-backoff-max.

Existing groups: an existing group continues where it left off. If you pass a policy flag, its
value must match the group's current setting.`,
		Example: `almanac event subscribe reminders --group me --count 1
almanac event subscribe jobs --group workers --exec ./handle-job`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case f.group == "":
				return cli.Usage(errors.New("--group is missing"),
					"pass the name of the consumer group to join; a new name creates a new group")
			case cmd.Flags().Changed("count") && f.count < 1:
				return cli.Usagef("--count must be at least 1")
			case cmd.Flags().Changed("timeout") && f.timeout <= 0:
				return cli.Usagef("--timeout must be greater than 0")
			case f.nackAll && cmd.Flags().Changed("exec"):
				return cli.Usagef("--nack and --exec cannot be combined, because with --exec the handler's exit " +
					"status decides whether an event is acked or nacked")
			case !f.nackAll && !cmd.Flags().Changed("exec") && f.nack != client.NackOptions{}:
				return cli.Usagef("--nack-delay, --give-up and --error require --nack or --exec")
			case cmd.Flags().Changed("snooze") && (f.snooze <= 0 || !cmd.Flags().Changed("exec")):
				return cli.Usagef("--snooze must be greater than 0, and requires --exec")
			case f.nack.Delay < 0:
				return cli.Usagef("--nack-delay must not be negative")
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
	flags.StringVar(&f.group, "group", "", "name of the consumer group to join")
	flags.IntVar(&f.count, "count", 0, "exit after this many deliveries (default: no limit)")
	cli.SpanVar(flags, &f.timeout, "timeout", 0,
		"exit after this long. If fewer than --count events have arrived by then, the exit code is 3")
	flags.StringVar(&start, "start", "earliest",
		"where a new group starts reading: \"earliest\", \"latest\", a time or an event position. A position works "+
			"only if the topic has one partition")
	f.limits.add(flags)
	flags.StringVar(&f.exec, "exec", "",
		"shell command (the handler) to run for each event. It reads the payload from stdin, and acks the event by "+
			"exiting with status 0")
	cli.SpanVar(flags, &f.snooze, "snooze", 0,
		"with --exec: if the handler exits with status 75, run the event again after this delay")
	flags.StringVar(&f.member, "member", "", "this member's name in lists of running events (default: its address)")
	flags.BoolVar(&f.nackAll, "nack", false, "reject (nack) the events instead of acking them")
	cli.SpanVar(flags, &f.nack.Delay, "nack-delay", 0,
		"with --nack or --exec: delay before a nacked event is retried. 0 uses the group's retry backoff")
	flags.BoolVar(&f.nack.GiveUp, "give-up", false,
		"with --nack or --exec: move nacked events to the dead-letter queue without retrying")
	flags.StringVar(&f.nack.Error, "error", "",
		"with --nack or --exec: error message to record for each nacked event. The dead-letter queue shows this "+
			"message")
	return cmd
}

// finalAckTimeout limits how long an interrupted subscription waits for its last acks to be
// committed. If those acks are lost, the cluster redelivers the events.
const finalAckTimeout = 5 * time.Second

// subscribe receives and handles events. It stops after --count events, when --timeout expires, or
// when the command is interrupted.
func (f *subscribeFlags) subscribe(ctx context.Context, a *cli.App, c *client.Client, topic string) error {
	if f.exec != "" { // An exit would free the event of a running command.
		var stop context.CancelFunc
		ctx, stop = cli.UntilHangup(ctx)
		defer stop()
	}
	timed := ctx
	if f.timeout > 0 {
		var cancel context.CancelFunc
		timed, cancel = context.WithTimeout(ctx, f.timeout)
		defer cancel()
	}
	looksAsNewGroup := f.acksUnprocessed() && isNewGroup(timed, c, topic, f.group)
	if looksAsNewGroup && startsWithJob(timed, c, topic) {
		return refuseJobs(topic)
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
	// Use a separate context to close the subscription. The remaining acks must be committed even
	// if ctx has already ended.
	timeout := max(a.Timeout, time.Second)
	if ctx.Err() != nil {
		timeout = min(timeout, finalAckTimeout)
	}
	closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	closeErr := s.Close(closing)
	// A group without members would keep the queue's events forever. Workers may have joined
	// theirs meanwhile.
	if looksAsNewGroup && f.refusedJob && f.group != client.QueueGroup {
		return errors.Join(err, c.Groups.Delete(closing, topic, f.group))
	}
	switch {
	case timed.Err() == nil || err != nil && client.ReasonOf(err) != client.ReasonDeadline &&
		client.ReasonOf(err) != client.ReasonCancelled:
		return errors.Join(err, closeErr)
	case closeErr != nil:
		return closeErr
	case ctx.Err() != nil && f.count > received:
		return fmt.Errorf("stopped after %d of %d events: %w", received, f.count, context.Cause(ctx))
	case ctx.Err() != nil || received > 0 && received >= f.count:
		return nil // success: enough events were received, or no count was requested
	case f.count == 0 && a.JSON():
		return nil // without --count, a timeout is normal, and JSON output omits the message
	}
	e := &client.Error{Reason: client.ReasonDeadline, Remedy: "allow more time with --timeout"}
	if e.Message = fmt.Sprintf("received only %d of %d events in %s",
		received, f.count, cli.SpanText(f.timeout)); received == 0 {
		e.Message = fmt.Sprintf("received no events in %s", cli.SpanText(f.timeout))
	}
	if notice, ok := errors.AsType[*client.Error](s.Notice()); ok {
		e.Message, e.Remedy = e.Message+": "+notice.Message, notice.Remedy
	} else {
		e.Message += nextDue(closing, c, topic)
	}
	if f.count == 0 { // without --count, a timeout is not an error
		_, err := fmt.Fprintln(a.Err, e.Message)
		return err
	}
	return e
}

// acksUnprocessed reports whether the command acks the events that it has only printed.
func (f *subscribeFlags) acksUnprocessed() bool { return f.exec == "" && !f.nackAll }

// isNewGroup reports whether a subscription would create its group. It ignores errors, which the
// subscription then reports.
func isNewGroup(ctx context.Context, c *client.Client, topic, group string) bool {
	groups, err := c.Groups.List(ctx, topic)
	exists := slices.ContainsFunc(groups, func(g *almanacv1.Group) bool { return g.GetName() == group })
	return err == nil && !exists
}

// startsWithJob reports whether the first event of a topic is a job.
func startsWithJob(ctx context.Context, c *client.Client, topic string) bool {
	for first, err := range c.Events.List(ctx, topic, client.EventFilter{All: true}, 1) {
		return err == nil && isJob(first.Headers)
	}
	return false
}

func refuseJobs(topic string) error {
	return &client.Error{
		Reason:  client.ReasonInvalid,
		Message: fmt.Sprintf("the topic %q has jobs, which would never run if this command acked them", topic),
		Remedy: fmt.Sprintf("to watch the jobs, run `almanac event tail %s`; to process them, pass --exec",
			fault.ShellQuote(topic)),
	}
}

// join subscribes as a member of the group. If the group does not exist, Subscribe creates it, but
// can start it only at the beginning or the end of the topic. For any other start position, join
// creates the group itself before it subscribes.
func (f *subscribeFlags) join(
	ctx context.Context, c *client.Client, topic string, warn io.Writer,
) (*client.Subscription, error) {
	o := client.SubscribeOptions{
		Topic: topic, Group: f.group, Member: f.member, Prefetch: min(f.count, maxPublishEvents), Policy: f.policy,
	}
	if f.exec != "" {
		o.Prefetch = 1 // the --exec command may be slow, so leave other events to other members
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

// nextDue returns text that says when the topic's next event is due, or "" if that is unknown. The
// caller appends the text to its timeout message.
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
			return "" // without a leader, the range's next due time is unknown
		}
	}
	if next == 0 {
		return "; no event is pending"
	}
	return "; the next event is due at " + cli.ClockText(next, time.Local)
}

// drain prints events and then acks or nacks them. It returns after f.count events. If f.count is
// 0, it returns only on an error.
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
		hasJob := slices.ContainsFunc(batch, func(e *client.Event) bool { return isJob(e.Headers) })
		if hasJob && f.acksUnprocessed() {
			f.refusedJob = true
			// Unlike the end of the subscription, a snooze does not count as a delivery.
			return received, errors.Join(refuseJobs(batch[0].Topic), s.Nack(client.NackOptions{Snooze: true}, batch...))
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
	if r.Num("attempt", int64(e.Attempt)); len(e.Headers) > 0 {
		r.Headers(e.Headers)
	}
	return r.Bytes("payload", e.Payload)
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
