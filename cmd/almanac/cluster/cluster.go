// Package cluster implements the commands that inspect and administer a cluster: its nodes, ranges,
// chains, settings and keyspaces.
package cluster

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewCommand returns the `almanac cluster` command.
func NewCommand(a *cli.App) *cobra.Command {
	cluster := &cobra.Command{
		Use:     "cluster",
		Example: "almanac cluster status",
		Short:   "Inspect and administer the cluster's nodes, ranges and settings",
		Long: `Inspect and administer the cluster's nodes, ranges and settings. Data is sharded into ranges.
Each range has replicas on several nodes, and one replica is the range's leader.`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	cluster.AddCommand(newStatusCommand(a), newNodesCommand(a), newRangesCommand(a), newChainsCommand(a),
		newChainCommand(a), newRoutingCommand(a), newLocksCommand(a), newSplitCommand(a), newMergeCommand(a),
		newJoinCommand(a), newDrainCommand(a), newUndrainCommand(a), newRemoveCommand(a), newLeaveCommand(a),
		newMoveCommand(a), newTransferCommand(a), newOperatorsCommand(a), newSettingsCommand(a), newSetCommand(a),
		newFinalizeCommand(a), newVerifyCommand(a))
	return cluster
}

func newStatusCommand(a *cli.App) *cobra.Command {
	var check bool
	cmd := &cobra.Command{
		Use:     "status",
		Example: "almanac cluster status\nalmanac cluster status --check",
		Short:   "Show a summary of the cluster's health",
		Long: `Show a summary of the cluster's health. The summary includes:
  - the number of live nodes
  - the ranges (shards) that have too few replicas or no leader
  - the state of the timestamp oracle, the service that issues timestamps for writes
  - any problems that need attention

The command fails if the nodes in --endpoints belong to different clusters.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				mixed := make(chan error, 1)
				go func() { mixed <- checkEndpoints(cmd.Context(), a) }()
				s, err := c.Cluster.Status(cmd.Context())
				if err := cmp.Or(<-mixed, err); err != nil {
					return err
				}
				if note := clockNote(s, time.Now()); note != "" {
					a.Note(note)
				}
				if err := a.Details(statusRecord(s)); err != nil || !check || len(s.GetProblems()) == 0 {
					return err
				}
				return &client.Error{
					Reason: "unhealthy", Message: "the cluster has problems", Remedy: "see the problems in the output",
				}
			})
		},
	}
	cmd.Flags().BoolVar(&check, "check", false, "exit with 1 if the cluster has any problem")
	return cmd
}

func statusRecord(s *almanacv1.StatusResponse) *cli.Record {
	r := &cli.Record{}
	r.Str("cluster_id", s.GetClusterId()).As("cluster", cli.Printable([]byte(s.GetClusterId())))
	if s.GetClusterId() == "" {
		r.Shown("none yet: run almanac init")
	}
	r.Num("nodes_alive", int64(s.GetNodesAlive())).Num("nodes_total", int64(s.GetNodesTotal()))
	r.Num("ranges", int64(s.GetRanges()))
	r.Num("ranges_below_target", int64(s.GetRangesBelowTarget()))
	r.Num("ranges_without_leader", int64(s.GetRangesWithoutLeader()))
	r.Str("oracle", oracleState(s.GetOracle())).Node("oracle_node_id", s.GetOracleNodeId()).Named("oracle is on node")
	r.Revision("revision", s.GetRevision())
	switch ms := s.GetLastBackupMs(); {
	case s.LastBackupMs == nil:
		r.Float("last_backup_ms", math.NaN(), 0).As("last backup", "unknown")
	case ms == 0:
		r.Num("last_backup_ms", 0).As("last backup", "none")
	default:
		r.Num("last_backup_ms", ms).As("last backup", lastBackupText(ms, clusterTime(s, time.Now())))
	}
	addUpgrade(r, s.GetUpgrade())
	n := s.GetNode()
	r.Node("node_id", n.GetNodeId()).Named("answered by node").Str("version", n.GetVersion())
	r.Num("uptime_ms", n.GetUptimeMs()).As("uptime", cli.SpanText(time.Duration(n.GetUptimeMs())*time.Millisecond))
	r.Num("rss_bytes", int64(n.GetRssBytes())).As("resident memory", cli.ByteCount(n.GetRssBytes()))
	if n.GetRssBytes() == 0 {
		r.Shown("not told by this system")
	}
	r.Num("heap_bytes", int64(n.GetHeapBytes())).As("heap", cli.ByteCount(n.GetHeapBytes()))
	r.Num("disk_bytes", int64(n.GetDiskBytes())).As("on disk", cli.ByteCount(n.GetDiskBytes()))
	if s.GetAwaitsRestore() {
		r.Flag("awaits_restore", true)
	}
	r.Texts("problems", s.GetProblems(), "; ")
	if len(s.GetProblems()) == 0 {
		r.Shown("none")
	}
	if len(s.GetAdvice()) > 0 {
		r.Texts("advice", s.GetAdvice(), "; ")
	}
	return r
}

func oracleState(s almanacv1.OracleState) string {
	switch s {
	case almanacv1.OracleState_ORACLE_STATE_READY:
		return "ready"
	case almanacv1.OracleState_ORACLE_STATE_WAITING:
		return "waiting"
	case almanacv1.OracleState_ORACLE_STATE_UNAVAILABLE:
		return "unavailable"
	}
	return "unknown"
}

func newRangesCommand(a *cli.App) *cobra.Command {
	var keyspace, topic, by string
	var node uint64
	var limit int
	cmd := &cobra.Command{
		Use:     "ranges [KEY]",
		Example: "almanac cluster ranges --by bytes --limit 10\nalmanac cluster ranges user/1",
		Short:   "List the ranges (shards), or show the range that contains a key",
		Long: `List the ranges (shards) of the cluster. If you pass KEY, the command shows only the range that
contains that key. It then also explains why the range's replicas were placed on their current
nodes.

The size columns are:
  SIZE  size of the range's files, including old versions of keys
  LIVE  size of the current data, without old versions
  OLD   size of the old versions, which are overwritten or deleted values

The keyspace's history setting determines how long old versions are kept.

The column OPS/S shows the operations per second that the range's leader serves.

If the cluster has no quorum, the command prints the last known ranges, marked as stale, and then
fails.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if by != "key" && by != "bytes" && by != "load" {
				return cli.Usagef("--by must be key, bytes or load, not %q", by)
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				return showCurrentOrStale(c, func(from *client.Cluster, stale bool) error {
					ranges, err := rangesOf(cmd.Context(), from, keyspace, topic, args)
					if err != nil {
						return err
					}
					if node != 0 {
						ranges = slices.DeleteFunc(ranges, func(g *almanacv1.RangeInfo) bool {
							return !slices.Contains(g.GetReplicas(), node) && !slices.Contains(g.GetLearners(), node)
						})
					}
					slices.SortStableFunc(ranges, func(a, b *almanacv1.RangeInfo) int {
						switch by {
						case "bytes":
							return cmp.Compare(b.GetBytes(), a.GetBytes())
						case "load":
							return cmp.Compare(b.GetOpsPerS(), a.GetOpsPerS())
						}
						return 0
					})
					if limit > 0 {
						ranges = ranges[:min(limit, len(ranges))]
					}
					records := make([]*cli.Record, len(ranges))
					for i, g := range ranges {
						records[i] = rangeRecord(g, stale)
					}
					if len(args) > 0 && len(records) > 0 {
						return a.Details(records[0].Texts("why", ranges[0].GetWhy(), "; "))
					}
					return a.List(records)
				})
			})
		},
	}
	cmd.Flags().StringVar(&keyspace, "keyspace", "", "list only ranges of this keyspace")
	cmd.Flags().StringVar(&topic, "topic", "", "list only ranges of this topic")
	cmd.Flags().Uint64Var(&node, "node", 0, "list only ranges that have a replica on this node (a node ID)")
	cmd.Flags().StringVar(&by, "by", "key",
		"sort order: \"key\" (by start key), \"bytes\" (largest first) or \"load\" (busiest first)")
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of ranges to list; 0 means all")
	return cmd
}

func rangeRecord(g *almanacv1.RangeInfo, stale bool) *cli.Record {
	r := &cli.Record{}
	r.Num("range_id", int64(g.GetRangeId())).Named("range").Str("keyspace", g.GetKeyspace()).Str("topic", g.GetTopic())
	r.Bytes("start", g.GetStart()).Bytes("end", g.GetEnd())
	r.Num("span_epoch", int64(g.GetSpanEpoch())).Num("config_epoch", int64(g.GetConfigEpoch()))
	r.Str("state", g.GetState()).Str("protocol", g.GetProtocol()).List("replicas", g.GetReplicas()).
		List("learners", g.GetLearners())
	if stale {
		return r.Flag("stale", true)
	}
	r.Node("leader", g.GetLeader())
	r.Num("bytes", int64(g.GetBytes())).As("size", cli.ByteCount(g.GetBytes()))
	r.Num("live_bytes", int64(g.GetLiveBytes())).As("live", cli.ByteCount(g.GetLiveBytes()))
	r.Num("old_bytes", int64(g.GetOldBytes())).As("old", cli.ByteCount(g.GetOldBytes()))
	r.Num("ops_per_s", int64(g.GetOpsPerS())).Named("ops/s")
	next := ""
	if g.GetNextDueMs() != 0 {
		next = cli.ClockText(g.GetNextDueMs(), time.Local)
	}
	return r.Num("next_due_ms", g.GetNextDueMs()).As("next event due", next)
}

func newRoutingCommand(a *cli.App) *cobra.Command {
	var keyspace string
	cmd := &cobra.Command{
		Use:     "routing",
		Example: "almanac cluster routing --keyspace default",
		Short:   "Show the routing table that clients use to find the node for a key",
		Long: `Show the routing table that clients use to find the node for a key. Each row describes one range
(a shard of the data). It shows the range's start key, end key, leader and replicas.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				routes, err := c.Cluster.Routes(cmd.Context(), keyspace)
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(routes))
				for i, t := range routes {
					r := (&cli.Record{}).Bytes("start", t.GetStart()).Bytes("end", t.GetEnd())
					r.Str("keyspace", t.GetKeyspace()).Str("topic", t.GetTopic())
					r.Num("range_id", int64(t.GetRangeId())).Named("range").Num("span_epoch", int64(t.GetSpanEpoch()))
					r.Node("leader", t.GetLeader()).Str("leader_address", t.LeaderAddress)
					records[i] = r.List("replicas", t.GetReplicas())
				}
				return a.List(records)
			})
		},
	}
	cmd.Flags().StringVar(&keyspace, "keyspace", "", "list only ranges of this keyspace")
	return cmd
}

func rangesOf(
	ctx context.Context, from *client.Cluster, keyspace, topic string, key []string,
) ([]*almanacv1.RangeInfo, error) {
	if len(key) == 0 {
		return from.Ranges(ctx, keyspace, topic)
	}
	g, err := from.RangeOf(ctx, keyspace, []byte(key[0]))
	return []*almanacv1.RangeInfo{g}, err
}

func newSplitCommand(a *cli.App) *cobra.Command {
	var request almanacv1.SplitRequest
	cmd := &cobra.Command{
		Use:     "split [KEY]",
		Example: "almanac cluster split user/5\nalmanac cluster split --topic reminders --partition 4",
		Short:   "Split a range (shard) in two",
		Long: `Split a range (shard) in two.

To split a range of a keyspace, pass KEY, which becomes the first key of the new range. To split
a range of a topic, pass --topic and --partition. That partition becomes the first partition of
the new range.

No data is moved, because the new range stays on the same nodes as the original range.

The new boundary stays until you run "almanac cluster merge". If an automatic split has already
created a boundary at KEY, the command keeps that boundary from being merged automatically.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if request.Topic == "" || cmd.Flags().Changed("keyspace") {
				request.Keyspace = a.Keyspace
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if len(args) == 1 {
					request.Key = boundary(cmd.Context(), c, a, args[0])
				}
				s, err := c.Cluster.Split(cmd.Context(), &request)
				if err != nil {
					return err
				}
				r := &cli.Record{}
				r.Num("range_id", int64(s.GetRangeId())).Named("range").Num("new_range_id", int64(s.GetNewRangeId())).
					Named("new range")
				return a.Details(r.Bytes("start", s.GetStart()))
			})
		},
	}
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	cmd.Flags().StringVar(&request.Topic, "topic", "", "topic whose range to split; use with --partition")
	cmd.Flags().Uint32Var(&request.Partition, "partition", 0, "with --topic: partition at which the new range starts")
	return cmd
}

func newMergeCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	cmd := &cobra.Command{
		Use:     "merge KEY",
		Example: "almanac cluster merge user/5",
		Short:   "Merge two adjacent ranges (shards) of a keyspace",
		Long: `Merge two adjacent ranges (shards) of a keyspace. KEY is the first key of the right range, as
shown by "almanac cluster ranges". The command waits until the merge is complete.

The replicas of the right range first move to the nodes of the left range. Requests for the right
range then pause briefly. Both ranges must be replicated by Raft, all their replicas must be
running, and together they must not exceed the keyspace's split size.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				request := &almanacv1.MergeRequest{Keyspace: a.Keyspace, Key: boundary(cmd.Context(), c, a, args[0])}
				m, err := c.Cluster.Merge(cmd.Context(), request)
				if err != nil {
					return err
				}
				remedy := fmt.Sprintf("to follow the progress, run `almanac cluster operators`; to stop the merge, "+
					"run: almanac cluster operators cancel %d", m.GetMergedRangeId())
				err = w.Until(cmd.Context(), a, remedy, func(ctx context.Context) (_ string, _ bool, err error) {
					if request.MergedRangeId != 0 {
						m, err = c.Cluster.Merge(ctx, request)
					}
					request.MergedRangeId = m.GetMergedRangeId()
					return m.GetPending(), m.GetPending() == "", err
				})
				if err != nil {
					return err
				}
				r := &cli.Record{}
				r.Num("range_id", int64(m.GetRangeId())).Named("range")
				r.Num("merged_range_id", int64(m.GetMergedRangeId())).Named("merged range")
				return a.Details(r.Str("pending", m.GetPending()))
			})
		},
	}
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	w.Flags(cmd)
	return cmd
}

// boundary returns the key that an argument names. "almanac cluster ranges" shows a binary key with
// escapes and in quotes, which the shell may have removed. The argument is read in that way only if
// a range starts at the result, and none starts at the literal argument.
func boundary(ctx context.Context, c *client.Client, a *cli.App, arg string) []byte {
	starts := func(key string) bool {
		g, err := c.Cluster.RangeOf(ctx, a.Keyspace, []byte(key))
		return err == nil && string(g.GetStart()) == key
	}
	for _, quoted := range []string{arg, `"` + arg + `"`} {
		key, err := strconv.Unquote(quoted)
		if err == nil && cli.Printable([]byte(key)) == quoted && key != quoted && starts(key) && !starts(arg) {
			return []byte(key)
		}
	}
	return []byte(arg)
}
