package events

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewGroupCommand returns almanac group.
func NewGroupCommand(a *cli.App) *cobra.Command {
	g := &cobra.Command{
		Use:     "group",
		Example: "almanac group describe reminders --group mail",
		Short:   "Make, show, change, reset and delete consumer groups",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	g.AddCommand(newGroupCreateCommand(a), newGroupAlterCommand(a), newGroupListCommand(a), newGroupDescribeCommand(a),
		newGroupResetCommand(a), newGroupPauseCommand(a, true), newGroupPauseCommand(a, false),
		newGroupDeleteCommand(a))
	return g
}

// groupFlag adds the flag --group, which the command needs.
func groupFlag(cmd *cobra.Command, name *string) {
	cmd.Flags().StringVar(name, "group", "", "the group")
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *name == "" {
			return cli.Usage(errors.New("--group is missing"),
				"name the group; `almanac group list` shows those of a topic")
		}
		return run(cmd, args)
	}
}

// policyFlags are the flags for the policy of a group.
type policyFlags struct {
	deadline, backoff, backoffMax, letters time.Duration
	attempts, deliveries                   uint32
	window, retryLimit                     uint32
	ordered, shared                        bool
}

func (f *policyFlags) add(flags *pflag.FlagSet) {
	cli.SpanVar(flags, &f.deadline, "ack-deadline", 30*time.Second,
		"time to ack an event after the application took it")
	flags.Uint32Var(&f.attempts, "max-attempts", 5,
		"refusals and missed deadlines after which an event is a dead letter")
	flags.Uint32Var(&f.deliveries, "max-deliveries", 20, "deliveries after which it is one, whatever became of them")
	cli.SpanVar(flags, &f.backoff, "retry-backoff", time.Second,
		"pause after the first failure; each further one doubles it")
	cli.SpanVar(flags, &f.backoffMax, "retry-backoff-max", 5*time.Minute, "the longest such pause")
	flags.BoolVar(&f.ordered, "ordered", false, "events with the same key come one after the other")
}

// addLimits adds the flags that few need.
func (f *policyFlags) addLimits(flags *pflag.FlagSet) {
	flags.BoolVar(&f.shared, "shared", false,
		"members work on all events side by side, also on those with the same key (default)")
	flags.Uint32Var(&f.window, "window", 10_000, "most events of a partition that are acked out of order")
	flags.Uint32Var(&f.retryLimit, "retry-limit", 10_000, "most events of a partition that wait to be tried again")
	cli.SpanVar(flags, &f.letters, "dead-retention", 0, "how long dead letters are kept; 0 means until they are purged")
}

// mode returns the mode that was asked for.
func (f *policyFlags) mode() almanacv1.GroupMode {
	switch {
	case f.ordered:
		return almanacv1.GroupMode_GROUP_MODE_ORDERED
	case f.shared:
		return almanacv1.GroupMode_GROUP_MODE_SHARED
	}
	return almanacv1.GroupMode_GROUP_MODE_UNSPECIFIED
}

// policy returns the fields that were given; nil if none was.
func (f *policyFlags) policy(cmd *cobra.Command) (*almanacv1.GroupPolicy, error) {
	if f.ordered && f.shared {
		return nil, cli.Usagef("--ordered and --shared exclude each other")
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
	var name, start string
	var f policyFlags
	cmd := &cobra.Command{
		Use:     "create TOPIC --group GROUP",
		Short:   "Make a group, which also begins by itself when its first member subscribes",
		Example: "almanac group create reminders --group mail --start latest --max-attempts 10",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			from, err := parseStart(start)
			if err != nil {
				return err
			}
			p, err := f.policy(cmd)
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				g, err := createGroup(cmd.Context(), c, a.Err,
					&almanacv1.GroupsCreateRequest{Topic: args[0], Group: name, Start: from, Policy: p})
				if err != nil {
					return err
				}
				return a.List([]*cli.Record{groupRecord(args[0], g)})
			})
		},
	}
	groupFlag(cmd, &name)
	cmd.Flags().StringVar(&start, "start", "earliest", "earliest, latest, a time, or with one partition a position")
	f.add(cmd.Flags())
	f.addLimits(cmd.Flags())
	return cmd
}

// createGroup makes a group. If it starts where the topic has deleted events, warn says so.
func createGroup(
	ctx context.Context, c *client.Client, warn io.Writer, r *almanacv1.GroupsCreateRequest,
) (*almanacv1.Group, error) {
	g, err := c.Groups.Create(ctx, r)
	if err != nil {
		return nil, err
	}
	// The group is as if it had been reset to where it starts.
	reset := &almanacv1.GroupsResetRequest{Topic: r.Topic, Group: r.Group, To: r.Start, DryRun: true}
	if r.Start.GetPosition() != nil {
		reset.Partition = new(uint32(0)) // the only one, or the position would have been refused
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
	cmd := &cobra.Command{
		Use:     "alter TOPIC --group GROUP",
		Short:   "Change the policy of a group",
		Example: "almanac group alter reminders --group mail --retry-backoff 10s",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			p, err := f.policy(cmd)
			if err != nil {
				return err
			}
			if p == nil {
				return cli.Usagef(
					"nothing is to change: --max-attempts, --retry-backoff or another flag of the policy is missing")
			}
			return alterGroup(cmd, a, args[0], name, p)
		},
	}
	groupFlag(cmd, &name)
	f.add(cmd.Flags())
	f.addLimits(cmd.Flags())
	return cmd
}

func alterGroup(cmd *cobra.Command, a *cli.App, topic, name string, p *almanacv1.GroupPolicy) error {
	return a.With(cmd.Context(), func(c *client.Client) error {
		g, err := c.Groups.Alter(cmd.Context(), &almanacv1.GroupsAlterRequest{Topic: topic, Group: name, Policy: p})
		if err != nil {
			return err
		}
		return a.List([]*cli.Record{groupRecord(topic, g)})
	})
}

func newGroupPauseCommand(a *cli.App, pause bool) *cobra.Command {
	use, short := "resume", "Let a paused group get events again"
	if pause {
		use, short = "pause", "Stop a group from getting more events; what its members have they can ack"
	}
	var name string
	cmd := &cobra.Command{
		Use:     use + " TOPIC --group GROUP",
		Short:   short,
		Example: "almanac group " + use + " reminders --group mail",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return alterGroup(cmd, a, args[0], name, &almanacv1.GroupPolicy{Paused: &pause})
		},
	}
	groupFlag(cmd, &name)
	return cmd
}

func newGroupListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "list TOPIC",
		Short:   "Show the groups of a topic",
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
	r.Num("dead_retention_ms", p.GetDeadRetentionMs()).As("dead kept", "until purged")
	if p.GetDeadRetentionMs() > 0 {
		r.Shown(span(p.GetDeadRetentionMs()))
	}
	return r
}

func newGroupDescribeCommand(a *cli.App) *cobra.Command {
	var name string
	cmd := &cobra.Command{
		Use:   "describe TOPIC --group GROUP",
		Short: "Show how far a group is in each partition",
		Long: `Show how far a group is in each partition: its cursor, up to which all events are settled
or wait to be tried again; how many due events are not settled, and since when the
oldest of them is due; how many of them members have now; how many are to be tried again;
its dead letters; and the events that were dropped, because the topic's retention deleted
them before they were settled.`,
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
				}
				return a.List(records)
			})
		},
	}
	groupFlag(cmd, &name)
	return cmd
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

// warnDeletedEvents says whether a group was to begin where the topic has deleted events.
func warnDeletedEvents(to io.Writer, partitions []*almanacv1.GroupReset) {
	gone := int64(0)
	for _, p := range partitions {
		gone = max(gone, p.GetGoneMs())
	}
	if gone > 0 {
		fmt.Fprintf(to, "the topic has deleted events that fell due up to %s; the group begins behind them\n",
			cli.ClockText(gone, time.Local))
	}
}

func newGroupResetCommand(a *cli.App) *cobra.Command {
	var name, to string
	var partition uint32
	var yes, dryRun bool
	cmd := &cobra.Command{
		Use:   "reset TOPIC --group GROUP --to PLACE",
		Short: "Have a group begin anew from another place; asks in a terminal",
		Long: `Have a group begin anew: from the earliest event, behind all that are due now (latest),
from a time, or from a position, which needs --partition. Events behind that place come
again, also if the group had acked them; those before it are skipped. What members have
now counts no more. Dead letters stay. The answer says how many events come again or are
skipped; with --dry-run nothing else happens.`,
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
				done := "reset " + cli.Printable([]byte(name))
				if dryRun {
					done = "a reset of " + cli.Printable([]byte(name)) + " would do this"
				}
				return a.Emit(a.Out, r, fmt.Sprintf("%s: %d events come again, %d are skipped", done, again, skipped))
			})
		},
	}
	groupFlag(cmd, &name)
	cmd.Flags().StringVar(&to, "to", "", "earliest, latest, a time, or a position")
	cmd.Flags().Uint32Var(&partition, "partition", 0, "only this partition (default: all)")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only say how many events would come again or be skipped")
	cli.YesFlag(cmd, &yes)
	return cmd
}

func newGroupDeleteCommand(a *cli.App) *cobra.Command {
	var name string
	var yes bool
	cmd := &cobra.Command{
		Use:     "delete TOPIC --group GROUP",
		Short:   "Delete a group with its dead letters; asks in a terminal",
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
