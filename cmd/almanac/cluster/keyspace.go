package cluster

import (
	"context"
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

	"github.com/almanacdb/almanac/internal/core/timetext"
)

// NewKeyspaceCommand returns the `almanac keyspace` command.
func NewKeyspaceCommand(a *cli.App) *cobra.Command {
	keyspace := &cobra.Command{
		Use:     "keyspace",
		Example: "almanac keyspace create orders",
		Short:   "Manage keyspaces, which are separate namespaces for keys",
		Long: `Manage keyspaces. A keyspace is a separate namespace for keys, with its own settings. Its keys
are divided into shards, which are called ranges.`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	keyspace.AddCommand(newKeyspaceCreateCommand(a), newKeyspaceAlterCommand(a), newKeyspaceDescribeCommand(a),
		newKeyspaceListCommand(a),
		newKeyspaceCompactCommand(a), newKeyspaceDeleteCommand(a))
	return keyspace
}

// policy holds the flags for a keyspace's replication, splitting, placement and history.
type policy struct {
	replicas, ranges uint32
	split, quota     cli.ByteSize
	at               []string
	in, leaders      string
	history          history
}

// history is the value of --history: how long old versions are kept, in milliseconds. As in the
// API, -1 means auto and 0 means forever.
type history int64

// Set implements pflag.Value.
func (h *history) Set(s string) error {
	switch strings.ToLower(strings.TrimSpace(s)) {
	case "auto":
		*h = -1
	case "forever":
		*h = 0
	default:
		if err := cli.CheckRetention(s); err != nil {
			return err
		}
		d, err := timetext.ParseSpan(s)
		if err != nil || d < time.Millisecond {
			return errors.New("must be auto, forever, or a duration such as 36h or 30d")
		}
		*h = history(d.Milliseconds())
	}
	return nil
}

// String implements pflag.Value.
func (h *history) String() string {
	switch *h {
	case -1:
		return "auto"
	case 0:
		return "forever"
	}
	return cli.SpanText(time.Duration(*h) * time.Millisecond)
}

// Type implements pflag.Value.
func (h *history) Type() string { return "duration" }

func (p *policy) flags(flags *pflag.FlagSet) {
	flags.Uint32Var(&p.replicas, "replicas", 0,
		"number of replicas of each range; 0 means the cluster's default. Raft allows 1, 3 or 5, and chain "+
			"replication allows 1 to 9")
	p.split = 96 << 20
	flags.Var(&p.split, "split-size",
		"split a range automatically when it exceeds this size, from 8MiB to 1GiB. 0 disables splitting by size")
	flags.Uint32Var(&p.ranges, "ranges", 0,
		"split the keyspace into this many ranges, at evenly spaced keys. Use this if your keys start with "+
			"random bytes")
	flags.StringSliceVar(&p.at, "split-at", nil, "comma-separated keys at which to split the keyspace into ranges")
	cli.PlacementFlags(flags, &p.in, &p.leaders)
	flags.Var(&p.quota, "quota-bytes",
		"reject new data while the keys and their newest values take this much, such as 10GiB; 0 means no limit")
	p.history = -1
	flags.Var(&p.history, "history",
		"how long to keep old versions of keys: \"forever\", \"auto\", or a duration of at least 10m. \"auto\" means "+
			"one day, or less if disk space is low")
}

func (p *policy) splitKeys() (cuts [][]byte) {
	for _, key := range p.at {
		if key = strings.TrimSpace(key); key != "" {
			cuts = append(cuts, []byte(key))
		}
	}
	return cuts
}

func newKeyspaceCreateCommand(a *cli.App) *cobra.Command {
	var p policy
	var request almanacv1.KeyspacesCreateRequest
	cmd := &cobra.Command{
		Use:   "create KEYSPACE",
		Short: "Create a keyspace",
		Long: `Create a keyspace. A keyspace is a separate namespace for keys, with its own settings. Its keys
are divided into shards, which are called ranges. Each range is replicated on several nodes.`,
		Example: "almanac keyspace create orders\nalmanac keyspace create orders --replicas 5 --split-at g,p",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			request.Name, request.Replicas, request.Ranges, request.SplitAt = args[0], p.replicas, p.ranges,
				p.splitKeys()
			request.SplitBytes = (*uint64)(cli.Given(cmd, "split-size", &p.split))
			request.In, request.LeadersIn, request.QuotaBytes = p.in, p.leaders, uint64(p.quota)
			request.HistoryMs = (*int64)(cli.Given(cmd, "history", &p.history))
			if request.IfNotExists && !cmd.Flags().Changed("protocol") { // Only stated settings must match.
				request.Protocol = ""
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				made, err := c.Keyspaces.Create(cmd.Context(), &request)
				if err != nil {
					return err
				}
				if made.GetPending() != "" {
					fmt.Fprintf(a.Err, "keyspace %s exists, but %s; requests to it may be delayed until then\n",
						args[0], made.GetPending())
				}
				records := []*cli.Record{keyspaceRecord(made.GetKeyspace())}
				if request.IfNotExists && !made.GetCreated() {
					return a.Changed(records, "keyspace %s already exists", args[0])
				}
				return a.Changed(records, "created keyspace %s", args[0])
			})
		},
	}
	p.flags(cmd.Flags())
	cmd.Flags().StringVar(&request.Protocol, "protocol", "raft",
		"replication protocol: \"raft\" or \"chain\" (chain replication)")
	cmd.Flags().BoolVar(&request.IfNotExists, "if-not-exists", false,
		"succeed without changes if the keyspace already exists")
	return cmd
}

func newKeyspaceAlterCommand(a *cli.App) *cobra.Command {
	var p policy
	var protocol cli.ProtocolChange
	var protect bool
	cmd := &cobra.Command{
		Use:   "alter KEYSPACE",
		Short: "Change the settings of a keyspace, or split it into more ranges (shards)",
		Long: `Change the settings of a keyspace, or split it into more ranges. A range is a shard of the
keyspace. The command changes only the settings that you pass as flags.

If you change --protocol, the command waits until all ranges use the new protocol. To skip the
wait, pass --no-wait. To limit the wait, pass --timeout.`,
		Example: "almanac keyspace alter orders --replicas 5\nalmanac keyspace alter orders --protocol chain",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			request := &almanacv1.KeyspacesAlterRequest{
				Name:       args[0],
				Ranges:     p.ranges,
				SplitAt:    p.splitKeys(),
				Replicas:   cli.Given(cmd, "replicas", &p.replicas),
				SplitBytes: (*uint64)(cli.Given(cmd, "split-size", &p.split)),
				In:         cli.Given(cmd, "in", &p.in),
				LeadersIn:  cli.Given(cmd, "leaders-in", &p.leaders),
				Protected:  cli.Given(cmd, "protect", &protect),
				Protocol:   cli.Given(cmd, "protocol", &protocol.To),
				HistoryMs:  (*int64)(cli.Given(cmd, "history", &p.history)),
				QuotaBytes: (*uint64)(cli.Given(cmd, "quota-bytes", &p.quota)),
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				k, err := c.Keyspaces.Alter(cmd.Context(), request)
				if err != nil {
					return err
				}
				if request.Protocol != nil {
					at := func(k *almanacv1.Keyspace) cli.ProtocolProgress {
						return cli.ProtocolProgress{
							Protocol: k.GetProtocol(), Ranges: k.GetRanges(), Left: k.GetRangesLeft(),
						}
					}
					return protocol.Show(cmd.Context(), a, "keyspace", args[0], at(k),
						func(ctx context.Context) (cli.ProtocolProgress, error) {
							k, err := c.Keyspaces.Describe(ctx, args[0])
							return at(k), err
						})
				}
				return a.Changed([]*cli.Record{keyspaceRecord(k)}, "updated keyspace %s", args[0])
			})
		},
	}
	p.flags(cmd.Flags())
	protocol.Flags(cmd)
	cli.ProtectFlag(cmd.Flags(), &protect, "keyspace")
	return cmd
}

func newKeyspaceDescribeCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "describe KEYSPACE",
		Short:   "Show the settings and size of a keyspace",
		Example: "almanac keyspace describe orders",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				k, err := c.Keyspaces.Describe(cmd.Context(), args[0])
				if err != nil {
					return err
				}
				return a.List([]*cli.Record{keyspaceRecord(k)})
			})
		},
	}
}

func newKeyspaceListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List all keyspaces",
		Example: "almanac keyspace list",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				list, err := c.Keyspaces.List(cmd.Context())
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(list))
				for i, k := range list {
					records[i] = keyspaceRecord(k)
				}
				return a.List(records)
			})
		},
	}
}

func newKeyspaceCompactCommand(a *cli.App) *cobra.Command {
	var at string
	cmd := &cobra.Command{
		Use:   "compact KEYSPACE",
		Short: "Discard old versions of keys to free disk space",
		Long: `Discard old versions of keys to free disk space. The command discards every version that was
overwritten or deleted before the time given by --at. Afterwards, you can no longer read the
keyspace as it was before that time. The disk space is freed within minutes.`,
		Example: "almanac keyspace compact orders\nalmanac keyspace compact orders --at 'yesterday 9:00'",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			revision := uint64(0)
			if cmd.Flags().Changed("at") {
				var err error
				if revision, err = cli.ParseRevision(at); err != nil {
					return err
				}
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				oldest, err := c.Keyspaces.Compact(cmd.Context(), args[0], revision)
				if err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Revision("revision", oldest),
					"revision "+strconv.FormatUint(oldest, 10))
			})
		},
	}
	cmd.Flags().StringVar(&at, "at", "",
		"discard the history before this time or revision (write timestamp) (default: now)")
	return cmd
}

func newKeyspaceDeleteCommand(a *cli.App) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "delete KEYSPACE",
		Short: "Delete a keyspace with all its keys",
		Long: `Delete a keyspace with all its keys. On a terminal, the command asks for confirmation.

The keyspace "default" always exists. Deleting it only replaces its permanently lost or damaged
ranges with empty ones, and fails if it has none.`,
		Example: "almanac keyspace delete orders",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			action := fmt.Sprintf("deleting keyspace %s with all its keys", cli.Printable([]byte(args[0])))
			outcome := "deleted " + args[0]
			if args[0] == "default" {
				action = "deleting the lost ranges of keyspace default"
				outcome = "replaced the lost ranges of default with empty ones; its other ranges keep their keys"
			}
			if err := a.Confirm(yes, false, action); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if err := c.Keyspaces.Delete(cmd.Context(), args[0]); err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Str("keyspace", args[0]).Flag("deleted", true), outcome)
			})
		},
	}
	cli.YesFlag(cmd, &yes)
	return cmd
}

func keyspaceRecord(k *almanacv1.Keyspace) *cli.Record {
	r := &cli.Record{}
	r.Str("keyspace", k.GetName()).Num("keyspace_id", int64(k.GetKeyspaceId())).Named("id").
		Str("protocol", k.GetProtocol())
	r.Num("replicas", int64(k.GetReplicas()))
	splits := "never"
	if k.GetSplitBytes() != 0 {
		splits = cli.ByteCount(k.GetSplitBytes())
	}
	r.Num("split_bytes", int64(k.GetSplitBytes())).As("splits at", splits)
	r.Str("in", k.GetIn()).Str("leaders_in", k.GetLeadersIn())
	kept := history(k.GetHistoryMs())
	history := kept.String()
	if since := k.GetHistorySinceMs(); since != 0 {
		history += " since " + cli.ClockText(since, cli.LocalZone())
	}
	if k.GetProtected() {
		history += ", protected"
	}
	r.Column("history", history, (&cli.Record{}).Num("history_ms", k.GetHistoryMs()).
		Num("history_since_ms", k.GetHistorySinceMs()).Flag("protected", k.GetProtected()))
	r.Num("ranges", int64(k.GetRanges()))
	r.Num("bytes", int64(k.GetBytes())).As("size", cli.ByteCount(k.GetBytes()))
	r.Num("old_bytes", int64(k.GetOldBytes())).As("old", cli.ByteCount(k.GetOldBytes()))
	r.Num("live_bytes", int64(k.GetLiveBytes())).As("live", cli.ByteCount(k.GetLiveBytes()))
	quota := "none"
	if k.GetQuotaBytes() != 0 {
		quota = cli.ByteCount(k.GetQuotaBytes())
	}
	return r.Num("quota_bytes", int64(k.GetQuotaBytes())).As("quota", quota)
}
