package events

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewTopicCommand returns the `almanac topic` command.
func NewTopicCommand(a *cli.App) *cobra.Command {
	topic := &cobra.Command{
		Use:     "topic",
		Example: "almanac topic create reminders",
		Short:   "Manage topics, which are named streams of events",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	topic.AddCommand(newTopicCreateCommand(a), newTopicListCommand(a), newTopicDescribeCommand(a),
		newTopicAlterCommand(a), newTopicDeleteCommand(a))
	return topic
}

func newTopicCreateCommand(a *cli.App) *cobra.Command {
	var o client.TopicOptions
	var l topicLimits
	cmd := &cobra.Command{
		Use:   "create TOPIC",
		Short: "Create a topic",
		Long: `Create a topic. A topic is a named stream of events. It is divided into partitions, and each
partition orders its events by due time. Partitions are stored in shards, which are called
ranges. Each range is replicated on several nodes.`,
		Example: "almanac topic create reminders",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case o.Partitions == 0:
				return cli.Usagef("--partitions must be at least 1")
			case cmd.Flags().Changed("replicas") && o.Replicas == 0:
				return cli.Usagef("--replicas must be at least 1")
			}
			if err := l.check(); err != nil {
				return err
			}
			o.MaxEventBytes, o.MaxHorizon, o.DedupWindow = uint64(l.event), l.horizon, cli.Given(cmd, "dedup-window",
				&l.window)
			o.Retention, o.RetentionBytes, o.RetentionHard = l.retention, uint64(l.retained), l.hard
			o.QuotaBytes, o.RateEvents, o.RateBytes = uint64(l.quota), l.events, uint64(l.bytes)
			// The cluster has the same defaults, and only stated settings apply to an existing
			// topic.
			if o.IfNotExists && !cmd.Flags().Changed("partitions") {
				o.Partitions = 0
			}
			if o.IfNotExists && !cmd.Flags().Changed("protocol") {
				o.Protocol = ""
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				t, err := c.Events.CreateTopic(cmd.Context(), args[0], o)
				if err != nil {
					return err
				}
				if t.Pending != "" {
					fmt.Fprintf(a.Err, "topic %s exists, but %s; requests to it may be delayed until then\n",
						t.Name, t.Pending)
				}
				records := []*cli.Record{topicRecord(t)}
				if o.IfNotExists { // the client library does not report whether the topic already existed
					return a.Changed(records, "topic %s exists (partitions: %d)", t.Name, t.Partitions)
				}
				return a.Changed(records, "created topic %s (partitions: %d)", t.Name, t.Partitions)
			})
		},
	}
	flags := cmd.Flags()
	flags.Uint32Var(&o.Partitions, "partitions", 8, "number of partitions. It cannot be changed later")
	flags.StringVar(&o.Protocol, "protocol", "raft", "replication protocol: \"raft\" or \"chain\" (chain replication)")
	flags.Uint32Var(&o.Replicas, "replicas", 0, "number of replicas of each range (default: the cluster's default)")
	cli.PlacementFlags(flags, &o.In, &o.LeadersIn)
	l.flags(flags)
	flags.BoolVar(&o.KeyIndex, "key-index", false,
		"keep an index of events by ordering key. The index is required for \"almanac event publish --expect\", and "+
			"cannot be added later")
	flags.BoolVar(&o.IfNotExists, "if-not-exists", false,
		"if the topic already exists, apply the settings that you pass, apart from those that are 0")
	return cmd
}

// topicLimits holds the flags for a topic's limits, retention and quotas.
type topicLimits struct {
	event, retained, quota, bytes cli.ByteSize
	events                        uint64
	horizon, window, retention    time.Duration
	hard                          bool
}

func (l *topicLimits) flags(flags *pflag.FlagSet) {
	flags.Var(&l.event, "max-event-bytes",
		"maximum size of an event, including its headers, message ID and ordering key. With 0, only the server's "+
			"limits apply")
	cli.SpanVar(flags, &l.horizon, "max-horizon", 0,
		"how far in the future an event may be scheduled. With 0, only the server's limit applies")
	cli.RetentionVar(flags, &l.window, "dedup-window", 7*24*time.Hour,
		"how long after a publish the topic ignores other events with the same message ID. Duplicates are also "+
			"ignored for as long as the first event is not due")
	cli.RetentionVar(flags, &l.retention, "retention", 0,
		"how long events are kept after they become due; 0 means forever")
	flags.Var(&l.retained, "retention-bytes",
		"delete the oldest events when the topic exceeds this size; 0 means no limit")
	flags.BoolVar(&l.hard, "retention-hard", false,
		"apply the retention limits even to events that a consumer group has not processed yet")
	flags.Var(&l.quota, "quota-bytes", "reject new events while the topic is larger than this size; 0 means no limit")
	flags.Uint64Var(&l.events, "rate-events", 0, "maximum number of events published per second; 0 means no limit")
	flags.Var(&l.bytes, "rate-bytes", "maximum number of bytes published per second; 0 means no limit")
}

func (l *topicLimits) check() error {
	switch {
	case l.retention < 0:
		return cli.Usagef("--retention must not be negative")
	case l.horizon < 0 || l.window < 0:
		return cli.Usagef("--max-horizon and --dedup-window must not be negative")
	}
	return nil
}

func newTopicListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List all topics",
		Example: "almanac topic list",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				topics, err := c.Events.ListTopics(cmd.Context())
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(topics))
				for i, t := range topics {
					records[i] = topicRecord(t)
				}
				return a.List(records)
			})
		},
	}
}

func newTopicDescribeCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "describe TOPIC",
		Short:   "Show the settings and size of a topic",
		Example: "almanac topic describe reminders",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				t, err := c.Events.DescribeTopic(cmd.Context(), args[0])
				if err != nil {
					return err
				}
				return a.List([]*cli.Record{topicRecord(t)})
			})
		},
	}
}

func newTopicAlterCommand(a *cli.App) *cobra.Command {
	var replicas uint32
	var in, leaders string
	var l topicLimits
	var protocol cli.ProtocolChange
	var protect bool
	cmd := &cobra.Command{
		Use:   "alter TOPIC",
		Short: "Change the settings of a topic",
		Long: `Change the settings of a topic. The command changes only the settings that you pass as flags.

A topic is stored in shards, which are called ranges. If you change --protocol, the command
waits until all of the topic's ranges use the new protocol. To skip the wait, pass --no-wait. To
limit the wait, pass --timeout.`,
		Example: `almanac topic alter reminders --replicas 5
almanac topic alter reminders --in region=eu
almanac topic alter reminders --dedup-window 1d`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			request := &almanacv1.AlterTopicRequest{Name: args[0], Replicas: cli.Given(cmd, "replicas", &replicas),
				In: cli.Given(cmd, "in", &in), LeadersIn: cli.Given(cmd, "leaders-in", &leaders),
				MaxEventBytes:  (*uint64)(cli.Given(cmd, "max-event-bytes", &l.event)),
				MaxHorizonMs:   cli.Given(cmd, "max-horizon", new(l.horizon.Milliseconds())),
				DedupWindowMs:  cli.Given(cmd, "dedup-window", new(l.window.Milliseconds())),
				RetentionMs:    cli.Given(cmd, "retention", new(l.retention.Milliseconds())),
				RetentionBytes: (*uint64)(cli.Given(cmd, "retention-bytes", &l.retained)),
				RetentionHard:  cli.Given(cmd, "retention-hard", &l.hard),
				QuotaBytes:     (*uint64)(cli.Given(cmd, "quota-bytes", &l.quota)),
				RateEvents:     cli.Given(cmd, "rate-events", &l.events),
				RateBytes:      (*uint64)(cli.Given(cmd, "rate-bytes", &l.bytes)),
				Protected:      cli.Given(cmd, "protect", &protect),
				Protocol:       cli.Given(cmd, "protocol", &protocol.To)}
			if proto.Equal(request, &almanacv1.AlterTopicRequest{Name: args[0]}) {
				return cli.Usagef(
					"nothing to change: pass at least one flag, such as --replicas, --leaders-in or --retention")
			}
			if err := l.check(); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				t, err := c.Events.AlterTopic(cmd.Context(), request)
				if err != nil {
					return err
				}
				if request.Protocol != nil {
					at := func(t client.Topic) cli.ProtocolProgress {
						return cli.ProtocolProgress{Protocol: t.Protocol, Ranges: t.Ranges, Left: t.RangesLeft}
					}
					return protocol.Show(cmd.Context(), a, "topic", args[0], at(t),
						func(ctx context.Context) (cli.ProtocolProgress, error) {
							t, err := c.Events.DescribeTopic(ctx, args[0])
							return at(t), err
						})
				}
				return a.Changed([]*cli.Record{topicRecord(t)}, "updated topic %s", t.Name)
			})
		},
	}
	cmd.Flags().Uint32Var(&replicas, "replicas", 0, "number of replicas of each range; 0 means the cluster's default")
	cli.PlacementFlags(cmd.Flags(), &in, &leaders)
	l.flags(cmd.Flags())
	protocol.Flags(cmd)
	cli.ProtectFlag(cmd.Flags(), &protect, "topic")
	return cmd
}

func newTopicDeleteCommand(a *cli.App) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "delete TOPIC",
		Short: "Delete a topic with all its events and consumer groups",
		Long: `Delete a topic with all its events and consumer groups. On a terminal, the command asks for
confirmation.`,
		Example: "almanac topic delete reminders",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.Confirm(yes, false,
				fmt.Sprintf("deleting topic %s with all its events", cli.Printable([]byte(args[0])))); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if err := c.Events.DeleteTopic(cmd.Context(), args[0]); err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Str("topic", args[0]).Flag("deleted", true), "deleted "+args[0])
			})
		},
	}
	cli.YesFlag(cmd, &yes)
	return cmd
}

func topicRecord(t client.Topic) *cli.Record {
	r := &cli.Record{}
	r.Str("topic", t.Name).Num("partitions", int64(t.Partitions)).Str("protocol", t.Protocol).
		Num("replicas", int64(t.Replicas))
	r.Column("kept", retentionText(&t), (&cli.Record{}).Num("retention_ms", t.Retention.Milliseconds()).
		Num("retention_bytes", int64(t.RetentionBytes)).Flag("retention_hard", t.RetentionHard).
		Flag("protected", t.Protected))
	r.Num("quota_bytes", int64(t.QuotaBytes)).As("quota", limitText(t.QuotaBytes, cli.ByteCount))
	r.Column("rate", limitText(t.RateEvents,
		func(n uint64) string { return strconv.FormatUint(n, 10) })+", "+limitText(t.RateBytes, cli.ByteCount),
		(&cli.Record{}).Num("rate_events", int64(t.RateEvents)).Num("rate_bytes", int64(t.RateBytes)))
	if t.RateEvents == 0 && t.RateBytes == 0 {
		r.Shown("any")
	}
	r.Num("max_event_bytes", int64(t.MaxEventBytes)).As("max event", limitText(t.MaxEventBytes, cli.ByteCount))
	r.Num("max_horizon_ms", t.MaxHorizon.Milliseconds()).As("max horizon", limitText(t.MaxHorizon, cli.SpanText))
	r.Num("dedup_window_ms", t.DedupWindow.Milliseconds()).As("dedup window", cli.SpanText(t.DedupWindow)).
		Flag("key_index", t.KeyIndex)
	r.Str("in", t.In).Str("leaders_in", t.LeadersIn).Num("ranges", int64(t.Ranges))
	return r.Num("bytes", int64(t.Bytes)).As("size", cli.ByteCount(t.Bytes))
}

// retentionText formats a topic's retention settings for the table.
func retentionText(t *client.Topic) string {
	kept := "forever"
	switch {
	case t.Retention > 0 && t.RetentionBytes > 0:
		kept = cli.SpanText(t.Retention) + ", " + cli.ByteCount(t.RetentionBytes)
	case t.Retention > 0:
		kept = cli.SpanText(t.Retention)
	case t.RetentionBytes > 0:
		kept = cli.ByteCount(t.RetentionBytes)
	}
	if t.RetentionHard {
		kept += ", hard"
	}
	if t.Protected {
		kept += ", protected"
	}
	return kept
}

// limitText formats a limit with the given function. For 0, which means no limit, it returns "any".
func limitText[T uint64 | time.Duration](limit T, text func(T) string) string {
	if limit == 0 {
		return "any"
	}
	return text(limit)
}
