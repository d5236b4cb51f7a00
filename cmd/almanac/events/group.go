package events

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// NewGroupCommand returns the `almanac group` command.
func NewGroupCommand(a *cli.App) *cobra.Command {
	g := &cobra.Command{
		Use:     "group",
		Example: "almanac group describe reminders --group mail",
		Short:   "Manage consumer groups",
		Long: `Manage consumer groups. A consumer group is a named reader of a topic that tracks its own
progress. Every group receives all events of the topic. Within a group, the events are divided
among the members, which are the clients that subscribe with the group's name.`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	g.AddCommand(newGroupCreateCommand(a), newGroupAlterCommand(a), newGroupListCommand(a), newGroupDescribeCommand(a),
		newGroupResetCommand(a), newGroupPauseCommand(a, true), withResumeAll(a, newGroupPauseCommand(a, false)),
		newGroupDeleteCommand(a))
	return g
}

// groupFlag adds the required flag --group. It wraps cmd.RunE, which must already be set.
func groupFlag(cmd *cobra.Command, name *string) {
	cmd.Flags().StringVar(name, "group", "", "name of the consumer group")
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *name == "" {
			return cli.Usage(errors.New("--group is missing"),
				"pass the name of a consumer group; `almanac group list TOPIC` shows the existing ones")
		}
		return run(cmd, args)
	}
}

// policyFlags are the flags that set the delivery policy of a consumer group.
type policyFlags struct {
	deadline, backoff, backoffMax, letters time.Duration
	attempts, deliveries                   uint32
	window, retryLimit                     uint32
	ordered, shared                        bool
	keyInFlight, maxInFlight               countFlag
	rate                                   rateFlag
}

func (f *policyFlags) add(flags *pflag.FlagSet) {
	cli.SpanVar(flags, &f.deadline, "ack-deadline", 30*time.Second,
		"how long a consumer has to acknowledge (ack) an event. After this time, the event is retried")
	flags.Uint32Var(&f.attempts, "max-attempts", 5,
		"move an event to the dead-letter queue after this many failures. A failure is a nack or a missed ack deadline")
	flags.Uint32Var(&f.deliveries, "max-deliveries", 20,
		"move an event to the dead-letter queue after this many deliveries. Unlike --max-attempts, this also counts "+
			"deliveries that were lost because a consumer disconnected")
	cli.SpanVar(flags, &f.backoff, "retry-backoff", time.Second,
		"delay before the first retry of an event. The delay doubles after each further failure")
	cli.SpanVar(flags, &f.backoffMax, "retry-backoff-max", 5*time.Minute, "maximum delay before a retry")
	flags.BoolVar(&f.ordered, "ordered", false,
		"deliver events that have the same ordering key one at a time, in order")
}

// addLimits adds the advanced policy flags, which `event subscribe` does not have.
func (f *policyFlags) addLimits(flags *pflag.FlagSet) {
	flags.BoolVar(&f.shared, "shared", false,
		"deliver events concurrently, even if they have the same ordering key. A new group is in this mode "+
			"unless you pass --ordered")
	flags.Uint32Var(&f.window, "window", 10_000,
		"maximum number of events per partition that can be acked while an earlier event is still unacked")
	flags.Uint32Var(&f.retryLimit, "retry-limit", 0,
		"maximum number of events per partition that may be waiting for a retry; 0 means no limit")
	cli.RetentionVar(flags, &f.letters, "dead-retention", 0,
		"how long to keep events in the dead-letter queue; 0 means until you purge them")
	flags.Var(&f.maxInFlight, "max-in-flight",
		"maximum number of events that the whole group holds at a time; 0 means no limit")
	flags.Var(&f.rate, "rate-events",
		"maximum rate of deliveries to the whole group, including retries: 100 per second, or 30/m, 10/h or 1/d; "+
			"0 means no limit")
	flags.Var(&f.keyInFlight, "key-in-flight",
		"maximum number of events with the same ordering key that are in flight; 0 means no limit")
}

// mode returns the delivery mode that --ordered or --shared selects.
func (f *policyFlags) mode() almanacv1.GroupMode {
	switch {
	case f.ordered:
		return almanacv1.GroupMode_GROUP_MODE_ORDERED
	case f.shared:
		return almanacv1.GroupMode_GROUP_MODE_SHARED
	}
	return almanacv1.GroupMode_GROUP_MODE_UNSPECIFIED
}

// oldDeadRetention is the retention of dead jobs that the clients up to 0.5.0 gave to a new queue.
// Workers remove exactly that value, so an operator's choice of it gets one more millisecond.
const oldDeadRetention = 30 * 24 * time.Hour

// policy returns a policy with only the fields whose flags were passed, or nil if none was passed.
func (f *policyFlags) policy(cmd *cobra.Command) (*almanacv1.GroupPolicy, error) {
	if f.ordered && f.shared {
		return nil, cli.Usagef("--ordered and --shared cannot be combined")
	}
	ms := func(name string, d time.Duration) *int64 { return cli.Given(cmd, name, new(d.Milliseconds())) }
	p := &almanacv1.GroupPolicy{
		Mode:            f.mode(),
		AckDeadlineMs:   ms("ack-deadline", f.deadline),
		BackoffMs:       ms("retry-backoff", f.backoff),
		BackoffMaxMs:    ms("retry-backoff-max", f.backoffMax),
		MaxAttempts:     cli.Given(cmd, "max-attempts", &f.attempts),
		MaxDeliveries:   cli.Given(cmd, "max-deliveries", &f.deliveries),
		Window:          cli.Given(cmd, "window", &f.window),
		RetryLimit:      cli.Given(cmd, "retry-limit", &f.retryLimit),
		DeadRetentionMs: ms("dead-retention", f.letters),
		KeyInFlight:     cli.Given(cmd, "key-in-flight", (*uint32)(&f.keyInFlight)),
		MaxInFlight:     cli.Given(cmd, "max-in-flight", (*uint32)(&f.maxInFlight)),
		RateEvents:      cli.Given(cmd, "rate-events", (*float64)(&f.rate)),
	}
	isQueue := cmd.Flag("group").Value.String() == client.QueueGroup
	if isQueue && f.letters == oldDeadRetention {
		*p.DeadRetentionMs++
	}
	if proto.Equal(p, &almanacv1.GroupPolicy{}) {
		return nil, nil
	}
	return p, nil
}

// parseStart parses the value of --start or --to.
func parseStart(s string) (*almanacv1.GroupStart, error) {
	s = strings.TrimSpace(s)
	switch strings.ToLower(s) {
	case "", "earliest":
		return &almanacv1.GroupStart{Rule: almanacv1.StartRule_START_RULE_EARLIEST}, nil
	case "latest":
		return &almanacv1.GroupStart{Rule: almanacv1.StartRule_START_RULE_LATEST}, nil
	}
	if at, err := parsePosition(s); err == nil {
		return &almanacv1.GroupStart{Position: &almanacv1.Position{DueMs: at.DueMS, Sequence: at.Sequence}}, nil
	}
	at, err := cli.ParseEarlier(s)
	if err != nil {
		return nil, err
	}
	return &almanacv1.GroupStart{AtMs: max(at.UnixMilli(), 1)}, nil
}

func newGroupCreateCommand(a *cli.App) *cobra.Command {
	var ifNotExists bool
	var name, start string
	var f policyFlags
	var target pushFlags
	cmd := &cobra.Command{
		Use:   "create TOPIC --group GROUP",
		Short: "Create a consumer group",
		Long: `Create a consumer group. A consumer group is a named reader of a topic. Its members are clients
that divide the topic's events among themselves.

A member acknowledges (acks) each event that it has processed, and rejects (nacks) each event
that it failed to process. A failed event is retried. After too many failures, the event moves
to the group's dead-letter queue.

This command is optional: a group is created automatically when its first member subscribes.

--start accepts an event position, which is an event's place in its partition, such as
1797518888444-0.

` + pushHelp,
		Example: `almanac group create reminders --group mail --start latest --max-attempts 10
almanac group create reports --group hook --push https://example.com/hook --push-secret-file secret`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			from, err := parseStart(start)
			if err != nil {
				return err
			}
			p, err := f.policy(cmd)
			if err != nil {
				return err
			}
			push, err := target.settings(a, cmd)
			if err != nil {
				return err
			}
			if push != nil && push.GetUrl() == "" {
				return cli.Usage(errors.New("--push needs a URL"), "pass a URL, or omit the push flags")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				r := &almanacv1.GroupsCreateRequest{Topic: args[0], Group: name, Start: from, Policy: p, Push: push}
				// The first request omits IfNotExists, because the client library does not report
				// whether the group existed, and createGroup must warn only about a new group.
				g, err := createGroup(cmd.Context(), c, a.Err, r)
				confirmation := "created group %s of topic %s"
				if reason := client.ReasonOf(err); ifNotExists &&
					(reason == client.ReasonAlreadyExists || reason == client.ReasonUnknownOutcome) {
					r.IfNotExists, confirmation = true, "group %s of topic %s exists"
					g, err = c.Groups.Create(cmd.Context(), r)
				}
				if err != nil {
					return err
				}
				return a.Changed([]*cli.Record{groupRecord(args[0], g)}, confirmation, name, args[0])
			})
		},
	}
	groupFlag(cmd, &name)
	cmd.Flags().StringVar(&start, "start", "earliest",
		"where the group starts reading: \"earliest\", \"latest\", a time or an event position. A position with a "+
			"sequence number above 0 works only if the topic has one partition")
	cmd.Flags().BoolVar(&ifNotExists, "if-not-exists", false,
		"if the group already exists, apply the settings that you pass, apart from --start")
	f.add(cmd.Flags())
	f.addLimits(cmd.Flags())
	target.add(cmd)
	return cmd
}

// createGroup creates a consumer group. It writes a warning if the topic's retention has already
// deleted events that the group would have received.
func createGroup(
	ctx context.Context, c *client.Client, warn io.Writer, r *almanacv1.GroupsCreateRequest,
) (*almanacv1.Group, error) {
	g, err := c.Groups.Create(ctx, r)
	if err != nil {
		return nil, err
	}
	// Check whether retention has already deleted events that the group should receive. A dry run
	// of a reset to the requested start position reveals that.
	reset := &almanacv1.GroupsResetRequest{Topic: r.Topic, Group: r.Group, To: r.Start, DryRun: true}
	if r.Start.GetPosition() != nil {
		// A position is valid only in a topic with a single partition, so it refers to partition 0.
		reset.Partition = new(uint32(0))
	}
	began, err := c.Groups.Reset(ctx, reset)
	if err != nil {
		return nil, err
	}
	warnDeletedEvents(warn, began)
	return g, nil
}

func newGroupAlterCommand(a *cli.App) *cobra.Command {
	var name string
	var f policyFlags
	var target pushFlags
	cmd := &cobra.Command{
		Use:   "alter TOPIC --group GROUP",
		Short: "Change the delivery policy or the push target of a consumer group",
		Long: `Change the delivery policy of a consumer group. The policy controls how events are ordered,
retried and moved to the dead-letter queue. The command changes only the settings that you pass
as flags.

` + pushHelp,
		Example: `almanac group alter reminders --group mail --retry-backoff 10s
almanac group alter reminders --group mail --rate-events 100 --max-in-flight 20`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			p, err := f.policy(cmd)
			if err != nil {
				return err
			}
			push, err := target.settings(a, cmd)
			if err != nil {
				return err
			}
			if p == nil && push == nil {
				return cli.Usagef(
					"nothing to change: pass at least one policy flag, such as --max-attempts or --retry-backoff")
			}
			return alterGroup(cmd, a, "updated",
				&almanacv1.GroupsAlterRequest{Topic: args[0], Group: name, Policy: p, Push: push})
		},
	}
	groupFlag(cmd, &name)
	f.add(cmd.Flags())
	f.addLimits(cmd.Flags())
	target.add(cmd)
	return cmd
}

// alterGroup changes a group. The argument `done` is the verb for the confirmation message, such as
// "paused".
func alterGroup(cmd *cobra.Command, a *cli.App, done string, r *almanacv1.GroupsAlterRequest) error {
	return a.With(cmd.Context(), func(c *client.Client) error {
		g, err := c.Groups.Alter(cmd.Context(), r)
		if err != nil {
			return err
		}
		return a.Changed([]*cli.Record{groupRecord(r.Topic, g)}, "%s group %s of topic %s", done, r.Group, r.Topic)
	})
}

func newGroupPauseCommand(a *cli.App, pause bool) *cobra.Command {
	use, short := "resume", "Resume delivery to a paused consumer group"
	if pause {
		use, short = "pause",
			"Pause delivery to a consumer group. Members can still ack events that they have already received"
	}
	var name string
	cmd := &cobra.Command{
		Use:     use + " TOPIC --group GROUP",
		Short:   short,
		Example: "almanac group " + use + " reminders --group mail",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return alterGroup(cmd, a, use+"d",
				&almanacv1.GroupsAlterRequest{
					Topic: args[0], Group: name, Policy: &almanacv1.GroupPolicy{Paused: &pause},
				})
		},
	}
	groupFlag(cmd, &name)
	return cmd
}

func newGroupListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "list TOPIC",
		Short:   "List the consumer groups of a topic",
		Example: "almanac group list reminders",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				groups, err := c.Groups.List(cmd.Context(), args[0])
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(groups))
				for i, g := range groups {
					records[i] = groupRecord(args[0], g)
				}
				return a.List(records)
			})
		},
	}
}

func groupRecord(topic string, g *almanacv1.Group) *cli.Record {
	p := g.GetPolicy()
	span := func(ms int64) string { return cli.SpanText(time.Duration(ms) * time.Millisecond) }
	r := (&cli.Record{}).Str("topic", topic).Str("group", g.GetName()).
		Str("mode", cli.EnumText(p.GetMode(), "GROUP_MODE_"))
	r.Flag("paused", p.GetPaused())
	r.Num("ack_deadline_ms", p.GetAckDeadlineMs()).As("ack deadline", span(p.GetAckDeadlineMs()))
	r.Num("max_attempts", int64(p.GetMaxAttempts())).Num("max_deliveries", int64(p.GetMaxDeliveries()))
	r.Num("backoff_ms", p.GetBackoffMs()).As("backoff", span(p.GetBackoffMs()))
	r.Num("backoff_max_ms", p.GetBackoffMaxMs()).As("to", span(p.GetBackoffMaxMs()))
	r.Num("window", int64(p.GetWindow())).Num("retry_limit", int64(p.GetRetryLimit()))
	if p.GetRetryLimit() == 0 {
		r.Shown("-")
	}
	r.Num("dead_retention_ms", p.GetDeadRetentionMs()).As("dead kept", "until purged")
	if p.GetDeadRetentionMs() > 0 {
		r.Shown(span(p.GetDeadRetentionMs()))
	}
	addFlowLimits(r, p)
	target := cli.Printable([]byte(cmp.Or(g.GetPushUrl(), "-")))
	if g.GetPushSigned() {
		target += " (signed)"
	}
	return r.Column("push", target, (&cli.Record{}).Str("push", g.GetPushUrl()).Flag("push_signed", g.GetPushSigned()))
}

func newGroupDescribeCommand(a *cli.App) *cobra.Command {
	var name string
	cmd := &cobra.Command{
		Use:   "describe TOPIC --group GROUP",
		Short: "Show a consumer group's progress and lag in each partition",
		Long: `Show a consumer group's progress and lag in each partition. The main columns are:
  CURSOR     the group's position in the partition, like a committed offset in Kafka
  LAG        number of due events that the group has not finished
  OLDEST     due time of the oldest unfinished event
  IN FLIGHT  number of events that are delivered but not yet acknowledged (acked)
  RETRYING   number of events that failed and are waiting for a retry
  DEAD       number of events in the dead-letter queue
  DROPPED    number of events that retention deleted before the group finished them
  STATE      running, or the reason why events wait, such as rate_limited
  LIMITS     only for a group with flow limits: those limits
  BLOCKED    only for an ordered group: number of ordering keys that dead letters block
  PUSH       only for a group that pushes its events: whether the target is unavailable

An event is finished when it is acked or moved to the dead-letter queue. The cursor advances
past finished events. It also advances past events that are waiting for a retry, because retries
are tracked separately.`,
		Example: "almanac group describe reminders --group mail",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				d, err := c.Groups.Describe(cmd.Context(), args[0], name)
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(d.GetPartitions()))
				for i, p := range d.GetPartitions() {
					records[i] = progressRecord(args[0], name, p)
					if policy := d.GetGroup().GetPolicy(); flowLimitsText(policy) != "" {
						addFlowLimits(records[i], policy)
					}
					if d.GetGroup().GetPolicy().GetMode() == almanacv1.GroupMode_GROUP_MODE_ORDERED {
						records[i].Num("blocked_keys", int64(p.GetBlockedKeys())).
							As("blocked", strconv.FormatUint(p.GetBlockedKeys(), 10))
					}
					if d.GetGroup().GetPushUrl() != "" {
						addPushState(records[i], d)
					}
				}
				if !a.JSON() {
					defer noteBlockedKeys(a.Err, args[0], name, d.GetPartitions())
				}
				if since := d.GetPushUnavailableSinceMs(); since != 0 && !a.JSON() {
					defer fmt.Fprintf(a.Err, "the push target has been unavailable since %s: %s\n",
						cli.ClockText(since, time.Local), cli.Printable([]byte(d.GetPushError())))
				}
				return a.List(records)
			})
		},
	}
	groupFlag(cmd, &name)
	return cmd
}

// noteBlockedKeys prints the remedy if dead letters block any ordering keys of a group.
func noteBlockedKeys(to io.Writer, topic, group string, partitions []*almanacv1.GroupPartition) {
	if !slices.ContainsFunc(partitions, func(p *almanacv1.GroupPartition) bool { return p.GetBlockedKeys() > 0 }) {
		return
	}
	fmt.Fprintf(to, "dead letters block ordering keys; fix the cause, and run `almanac dlq redrive %s --group %s "+
		"--blocking`\n", fault.ShellQuote(topic), fault.ShellQuote(group))
}

func progressRecord(topic, group string, p *almanacv1.GroupPartition) *cli.Record {
	cursor := client.Position{DueMS: p.GetCursor().GetDueMs(), Sequence: p.GetCursor().GetSequence()}
	r := (&cli.Record{}).Str("topic", topic).Str("group", group).Num("partition", int64(p.GetPartition())).
		Str("cursor", cursor.String())
	lag := strconv.FormatUint(p.GetLag(), 10)
	if p.GetLagMore() {
		lag = "over " + lag
	}
	r.Column("lag", lag, (&cli.Record{}).Num("lag", int64(p.GetLag())).Flag("lag_more", p.GetLagMore()))
	r.Num("oldest_ms", p.GetOldestMs()).As("oldest", "-")
	if p.GetOldestMs() > 0 {
		r.Shown(cli.ClockText(p.GetOldestMs(), time.Local))
	}
	r.Num("in_flight", int64(p.GetInFlight())).Num("retrying", int64(p.GetRetrying())).Num("dead", int64(p.GetDead())).
		Num("dropped", int64(p.GetDropped()))
	return r.Str("state", cli.EnumText(p.GetState(), "GROUP_STATE_"))
}

// warnDeletedEvents prints a warning if a group will miss events after its requested start
// position, because retention has already deleted them.
func warnDeletedEvents(to io.Writer, partitions []*almanacv1.GroupReset) {
	gone := int64(0)
	for _, p := range partitions {
		gone = max(gone, p.GetGoneMs())
	}
	if gone > 0 {
		fmt.Fprintf(to,
			"the topic no longer retains events that were due at or before %s; the group starts after that time\n",
			cli.ClockText(gone, time.Local))
	}
}

func newGroupResetCommand(a *cli.App) *cobra.Command {
	var name, to string
	var partition uint32
	var yes, dryRun bool
	cmd := &cobra.Command{
		Use:   "reset TOPIC --group GROUP --to PLACE",
		Short: "Move a consumer group backward or forward in its topic, to redeliver or skip events",
		Long: `Move a consumer group backward or forward in its topic, to redeliver or skip events.

PLACE is the point from which the group continues. It is one of:
  earliest    the oldest event that the topic retains
  latest      the point just after the last event that is already due
  a time      a due time, such as 'yesterday 9:00'
  a position  an event's place in a partition, such as 1797518888444-0; requires --partition

The group skips all events before that point. It receives all events after that point, including
events that it has already acknowledged (acked). Deliveries that are in progress during the
reset are cancelled. The dead-letter queue is not changed.

A waiting job is one that is snoozed, in backoff or set aside behind its key. The reset keeps
those before that point; to remove them, use "almanac event cancel". Those after it stop waiting.

The command prints how many events are redelivered and how many are skipped. On a terminal, it
first asks for confirmation. To see the numbers without changing anything, pass --dry-run.`,
		Example: "almanac group reset reminders --group mail --to 'yesterday 9:00'",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if to == "" {
				return cli.Usage(errors.New("--to is missing"),
					"use earliest, latest, a time, or a position with --partition")
			}
			place, err := parseStart(to)
			if err != nil {
				return err
			}
			if err := a.Confirm(yes || dryRun, false,
				fmt.Sprintf("resetting group %s", cli.Printable([]byte(name)))); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				request := &almanacv1.GroupsResetRequest{
					Topic:     args[0],
					Group:     name,
					To:        place,
					Partition: cli.Given(cmd, "partition", &partition),
					DryRun:    dryRun,
				}
				partitions, err := c.Groups.Reset(cmd.Context(), request)
				if err != nil {
					return err
				}
				warnDeletedEvents(a.Err, partitions)
				again, skipped := uint64(0), uint64(0)
				for _, p := range partitions {
					again, skipped = again+p.GetAgain(), skipped+p.GetSkipped()
				}
				r := (&cli.Record{}).Str("topic", args[0]).Str("group", name).Flag("reset", !dryRun).
					Num("again", int64(again)).Num("skipped", int64(skipped))
				reportWokenJobs(a.Err, r, partitions)
				done := "reset " + cli.Printable([]byte(name))
				if dryRun {
					done = "a reset of " + cli.Printable([]byte(name)) + " would do this"
				}
				return a.Emit(a.Out, r, fmt.Sprintf("%s: %d events come again, %d are skipped", done, again, skipped))
			})
		},
	}
	groupFlag(cmd, &name)
	cmd.Flags().StringVar(&to, "to", "",
		"point from which the group continues: \"earliest\", \"latest\", a time or an event position")
	cmd.Flags().Uint32Var(&partition, "partition", 0, "reset only this partition (default: all)")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only print how many events would be redelivered or skipped")
	cli.YesFlag(cmd, &yes)
	return cmd
}

// reportWokenJobs warns about the waiting jobs that a reset wakes, and adds their number to r.
func reportWokenJobs(warn io.Writer, r *cli.Record, partitions []*almanacv1.GroupReset) {
	var woken int64
	for _, p := range partitions {
		woken += int64(p.GetWoken())
	}
	r.Num("woken", woken)
	if woken > 0 {
		fmt.Fprintf(warn, "warning: the reset ends the snoozes and backoffs of the jobs after that point (%d)\n", woken)
	}
}

func newGroupDeleteCommand(a *cli.App) *cobra.Command {
	var name string
	var yes bool
	cmd := &cobra.Command{
		Use:   "delete TOPIC --group GROUP",
		Short: "Delete a consumer group and its dead-letter queue",
		Long: `Delete a consumer group and its dead-letter queue. The topic and its events are not affected. On
a terminal, the command asks for confirmation.`,
		Example: "almanac group delete reminders --group mail",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.Confirm(yes, false,
				fmt.Sprintf("deleting group %s with its dead letters", cli.Printable([]byte(name)))); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if err := c.Groups.Delete(cmd.Context(), args[0], name); err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Str("topic", args[0]).Str("group", name).Flag("deleted", true),
					"deleted "+cli.Printable([]byte(name)))
			})
		},
	}
	groupFlag(cmd, &name)
	cli.YesFlag(cmd, &yes)
	return cmd
}
