package cluster

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func newNodesCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "nodes",
		Example: "almanac cluster nodes",
		Short:   "List the nodes of the cluster",
		Long: `List the nodes of the cluster. The STATE column shows one of these values:
  joining   the node has not sent a heartbeat yet
  up        the node is healthy
  suspect   the node has been unresponsive for 3 seconds
  down      the node has been unresponsive for longer than the cluster setting "down-after"
  draining  the node is transferring its replicas or its leader roles to other nodes
  drained   the node has finished draining

If the cluster has no quorum, the command prints the last known nodes, marked as stale, and then
fails. The column ALIVE then shows whether the responding node can reach each node.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				return showCurrentOrStale(c, func(from *client.Cluster, stale bool) error {
					nodes, err := from.Nodes(cmd.Context())
					if err != nil {
						return err
					}
					records := make([]*cli.Record, len(nodes))
					for i, n := range nodes {
						records[i] = nodeListRecord(n, stale)
					}
					return a.List(records)
				})
			})
		},
	}
}

func nodeListRecord(n *almanacv1.Node, stale bool) *cli.Record {
	r := &cli.Record{}
	r.Num("node_id", int64(n.GetNodeId())).Named("node").Str("address", n.GetAddress()).Str("peer", n.GetPeerAddress())
	r.Flag("alive", n.GetAlive()).Str("state", n.GetState()).Str("locality", n.GetLocality())
	if stale {
		return r.Str("version", n.GetVersion()).Flag("stale", true)
	}
	r.Num("ranges", int64(n.GetRanges())).Num("leaders", int64(n.GetLeaders())).
		Num("heads", int64(n.GetHeads())).Num("tails", int64(n.GetTails())).
		Num("replicas", int64(n.GetReplicas())).Num("learners", int64(n.GetLearners()))
	r.Num("bytes", int64(n.GetBytes())).As("size", cli.ByteCount(n.GetBytes()))
	r.Num("free_bytes", int64(n.GetFreeBytes())).As("free", cli.ByteCount(n.GetFreeBytes()))
	r.Num("disk_used_percent", int64(n.GetDiskUsedPercent())).Named("disk").
		Shown(fmt.Sprint(n.GetDiskUsedPercent(), "%"))
	return r.Str("version", n.GetVersion())
}

func newJoinCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "join PEER",
		Example: "almanac cluster join 10.0.0.1:7401 --endpoints 10.0.0.4:7400",
		Short:   "Make an uninitialized node join an existing cluster",
		Long: `Make an uninitialized node join an existing cluster. Set --endpoints to the client address of
the joining node.

PEER identifies a node that is already in the cluster. Use the address on which that node
listens for other nodes (port 7401 by default). You can list several addresses, separated by
commas. The first node that responds is used.

The joining node must not belong to a cluster yet. To start a node in that state, give it an
empty data directory, and pass only its own peer address to "almanac start --join".`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(a.Endpoints) != 1 {
				return cli.Usagef("--endpoints must list only the joining node, but it lists %d nodes",
					len(a.Endpoints))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Cluster.Join(cmd.Context(), strings.Split(args[0], ","))
				if err != nil {
					return err
				}
				rec := &cli.Record{}
				rec.Str("cluster_id", r.GetClusterId()).Named("cluster").Node("node_id", r.GetNodeId()).
					Named("joined as node")
				return a.Details(rec)
			})
		},
	}
}

// waitForNodeState prints the progress of a drain until the node reaches the state `until`, and
// then prints the result. The argument n is the node's initial status. The callback `poll` fetches
// its current status.
func waitForNodeState(
	ctx context.Context, a *cli.App, c *client.Client, w cli.WaitFlags, n *almanacv1.Node, until allocator.State,
	poll func(context.Context) (*almanacv1.Node, error),
) error {
	fresh := true // the caller has just fetched n, so skip the first poll
	remedy := "to follow the progress, run `almanac cluster nodes`; to stop the drain, run: almanac cluster undrain " +
		strconv.FormatUint(n.GetNodeId(), 10)
	if err := w.Until(ctx, a, remedy, func(ctx context.Context) (string, bool, error) {
		if !fresh {
			next, err := poll(ctx)
			if err != nil {
				return "", false, err
			}
			n = next
		}
		fresh = false
		if n.GetState() == string(until) {
			return "", true, nil
		}
		progress := fmt.Sprintf("node %d still has %d replicas and leads %d ranges",
			n.GetNodeId(), replicasLeft(n), n.GetLeaders())
		return progress + obstacles(ctx, c, n.GetNodeId()), false, nil
	}); err != nil {
		return err
	}
	r := &cli.Record{}
	r.Num("node_id", int64(n.GetNodeId())).Named("node").Str("state", n.GetState())
	return a.Details(r.Num("replicas_left", int64(replicasLeft(n))).Num("leaders_left", int64(n.GetLeaders())))
}

// obstacles returns the cluster's problems that concern both a node and a range, such as a lack of
// room for its replicas, as further clauses of a sentence. The cluster caches its overview.
func obstacles(ctx context.Context, c *client.Client, node uint64) (clauses string) {
	overview, _ := c.Cluster.Overview(ctx) // A drain can be followed without it.
	for _, p := range overview.GetProblems() {
		if slices.Contains(p.GetNodeIds(), node) && len(p.GetRangeIds()) > 0 {
			clauses += "; " + p.GetText()
		}
	}
	return clauses
}

func replicasLeft(n *almanacv1.Node) uint32 { return max(n.GetRanges(), n.GetReplicas()) }

// newNodeCommand configures cmd to take a node ID as its only argument. When the command runs, it
// passes that ID to the callback `do`.
func newNodeCommand(
	a *cli.App, cmd *cobra.Command, do func(context.Context, *client.Client, uint64) error,
) *cobra.Command {
	cmd.Args = cli.CheckArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		id, err := parseID("NODE", args[0])
		if err != nil {
			return err
		}
		return a.With(cmd.Context(), func(c *client.Client) error { return do(cmd.Context(), c, id) })
	}
	return cmd
}

func newDrainCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	var leaders bool
	cmd := newNodeCommand(a, &cobra.Command{
		Use:     "drain NODE",
		Example: "almanac cluster drain 3\nalmanac cluster drain 3 --leaders",
		Short:   "Move all replicas off a node, before maintenance or removal",
		Long: `Move all replicas off a node, before maintenance or removal. NODE is the node's ID, as shown by
"almanac cluster nodes". The node keeps serving clients while its replicas move. It stays
drained until you run "almanac cluster undrain" or "almanac cluster remove".

For brief maintenance, --leaders is enough. The node then keeps its replicas, and other nodes
take over as leaders of its ranges (shards).`,
	}, func(ctx context.Context, c *client.Client, id uint64) error {
		n, err := c.Cluster.Drain(ctx, id, leaders)
		if err != nil {
			return err
		}
		return waitForNodeState(ctx, a, c, w, n, allocator.Drained, func(ctx context.Context) (*almanacv1.Node, error) {
			return drainingNode(ctx, c, id)
		})
	})
	cmd.Flags().BoolVar(&leaders, "leaders", false,
		"keep the node's replicas, and only transfer its leader roles to other nodes")
	w.Flags(cmd)
	return cmd
}

// drainingNode returns the current state of a node. It returns an error if the node is neither
// draining nor drained.
func drainingNode(ctx context.Context, c *client.Client, id uint64) (*almanacv1.Node, error) {
	nodes, err := c.Cluster.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	for _, n := range nodes {
		if n.GetNodeId() == id &&
			(n.GetState() == string(allocator.Draining) || n.GetState() == string(allocator.Drained)) {
			return n, nil
		}
	}
	return nil, &client.Error{Reason: client.ReasonCancelled,
		Message: fmt.Sprintf("node %d is no longer being drained", id),
		Remedy:  "check whether another user undrained or removed the node; see `almanac cluster nodes`"}
}

func newUndrainCommand(a *cli.App) *cobra.Command {
	return newNodeCommand(a, &cobra.Command{
		Use:     "undrain NODE",
		Example: "almanac cluster undrain 3",
		Short:   "Return a drained node to service, so that it can host replicas again",
		Long: `Return a drained node to service, so that it can host replicas and act as a leader again. NODE
is the node's ID, as shown by "almanac cluster nodes".`,
	}, func(ctx context.Context, c *client.Client, id uint64) error {
		n, err := c.Cluster.Undrain(ctx, id)
		if err != nil {
			return err
		}
		return waitForNodeState(ctx, a, c, cli.WaitFlags{NoWait: true}, n, "", nil)
	})
}

func newRemoveCommand(a *cli.App) *cobra.Command {
	return newNodeCommand(a, &cobra.Command{
		Use:     "remove NODE",
		Example: "almanac cluster remove 3",
		Short:   "Permanently remove a drained or dead node from the cluster",
		Long: `Permanently remove a drained or dead node from the cluster. NODE is the node's ID, as shown by
"almanac cluster nodes". If the node is dead, the cluster immediately starts to rebuild its
replicas on other nodes.

A removed node cannot rejoin, and its ID is never reused. If you start a node with the removed
node's data directory, the process exits with an error.`,
	}, func(ctx context.Context, c *client.Client, id uint64) error {
		n, err := c.Cluster.Remove(ctx, id)
		if err != nil {
			return err
		}
		return waitForNodeState(ctx, a, c, cli.WaitFlags{NoWait: true}, n, "", nil)
	})
}

func newLeaveCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	cmd := &cobra.Command{
		Use:     "leave",
		Example: "almanac cluster leave --endpoints 127.0.0.1:7410",
		Short:   "Decommission a node: drain it, remove it from the cluster and stop it",
		Long: `Decommission a node: drain it, remove it from the cluster and stop it. Set --endpoints to the
address of that node. The node's replicas move to other nodes, and then the node's process exits
with code 0.

If you interrupt the command, the cluster continues to drain the node, but does not remove it.
To finish the decommission, run the command again.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(a.Endpoints) != 1 {
				return cli.Usagef("--endpoints must list only the leaving node, but it lists %d nodes",
					len(a.Endpoints))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				n, err := c.Cluster.Leave(cmd.Context(), 0)
				if err != nil {
					return err
				}
				id := n.GetNodeId()
				return waitForNodeState(cmd.Context(), a, c, w, n, allocator.Removed,
					func(ctx context.Context) (*almanacv1.Node, error) { return c.Cluster.Leave(ctx, id) })
			})
		},
	}
	w.Flags(cmd)
	return cmd
}
