package cluster

import (
	"context"
	"fmt"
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
		Short:   "Show all nodes",
		Long: `Show all nodes. The state is joining (not heard from yet), up, suspect (silent for 3 s), down
(silent for the setting down-after), draining or drained.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				nodes, err := c.Cluster.Nodes(cmd.Context())
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(nodes))
				for i, n := range nodes {
					r := &cli.Record{}
					r.Num("node_id", int64(n.GetNodeId())).Named("node").Str("address", n.GetAddress()).
						Str("peer", n.GetPeerAddress())
					r.Flag("alive", n.GetAlive()).Str("state", n.GetState()).Str("locality", n.GetLocality())
					r.Num("ranges", int64(n.GetRanges())).Num("leaders", int64(n.GetLeaders())).
						Num("heads", int64(n.GetHeads())).Num("tails", int64(n.GetTails())).
						Num("replicas", int64(n.GetReplicas())).Num("learners", int64(n.GetLearners()))
					r.Num("bytes", int64(n.GetBytes())).As("size", cli.ByteCount(n.GetBytes()))
					r.Num("free_bytes", int64(n.GetFreeBytes())).As("free", cli.ByteCount(n.GetFreeBytes()))
					records[i] = r.Str("version", n.GetVersion())
				}
				return a.List(records)
			})
		},
	}
}

func newJoinCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "join PEER",
		Example: "almanac cluster join 10.0.0.1:7401 --endpoints 10.0.0.4:7400",
		Short:   "Have the node at --endpoints, which waits for a cluster, join that of a peer",
		Long: `Have the node at --endpoints join the cluster of a member, whose peer address is PEER. It may
be a list with commas; the first member that answers counts. The node must still wait for a
cluster, as it does on an empty directory if its --join names nobody but itself.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(a.Endpoints) != 1 {
				return cli.Usagef("--endpoints names %d nodes, and one is to join", len(a.Endpoints))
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

// waitForNodeState shows how far a node is, until it has the state that is waited for. n is its state now,
// and look returns later ones.
func waitForNodeState(
	ctx context.Context, a *cli.App, w cli.WaitFlags, n *almanacv1.Node, until allocator.State,
	poll func(context.Context) (*almanacv1.Node, error),
) error {
	fresh := true // for n
	remedy := "see almanac cluster nodes; to stop it: almanac cluster undrain " + strconv.FormatUint(n.GetNodeId(), 10)
	if err := w.Until(ctx, a, remedy, func(ctx context.Context) (string, bool, error) {
		if !fresh {
			next, err := poll(ctx)
			if err != nil {
				return "", false, err
			}
			n = next
		}
		fresh = false
		return fmt.Sprintf("node %d still has %d replicas and leads %d ranges",
			n.GetNodeId(), replicasLeft(n), n.GetLeaders()), n.GetState() == string(until), nil
	}); err != nil {
		return err
	}
	r := &cli.Record{}
	r.Num("node_id", int64(n.GetNodeId())).Named("node").Str("state", n.GetState())
	return a.Details(r.Num("replicas_left", int64(replicasLeft(n))).Num("leaders_left", int64(n.GetLeaders())))
}

func replicasLeft(n *almanacv1.Node) uint32 { return max(n.GetRanges(), n.GetReplicas()) }

// newNodeCommand returns a command about one node. do begins what the command is for.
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
		Short:   "Have other nodes take over what a node has",
		Long: `Have other nodes take over the replicas of a node. It serves its clients until the end,
and stays drained until "almanac cluster undrain" or "almanac cluster remove". With
--leaders it keeps its replicas, and others lead their ranges: that is enough before a
short piece of work on the machine.`,
	}, func(ctx context.Context, c *client.Client, id uint64) error {
		n, err := c.Cluster.Drain(ctx, id, leaders)
		if err != nil {
			return err
		}
		return waitForNodeState(ctx, a, w, n, allocator.Drained, func(ctx context.Context) (*almanacv1.Node, error) {
			return drainingNode(ctx, c, id)
		})
	})
	cmd.Flags().BoolVar(&leaders, "leaders", false, "only its leadership of ranges")
	w.Flags(cmd)
	return cmd
}

// drainingNode returns the state of a node that is being drained.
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
		Message: fmt.Sprintf("node %d is not being drained any more", id),
		Remedy:  "somebody else ended that; see almanac cluster nodes"}
}

func newUndrainCommand(a *cli.App) *cobra.Command {
	return newNodeCommand(a, &cobra.Command{
		Use:     "undrain NODE",
		Example: "almanac cluster undrain 3",
		Short:   "Give replicas and leaders to a drained node again",
	}, func(ctx context.Context, c *client.Client, id uint64) error {
		n, err := c.Cluster.Undrain(ctx, id)
		if err != nil {
			return err
		}
		return waitForNodeState(ctx, a, cli.WaitFlags{NoWait: true}, n, "", nil)
	})
}

func newRemoveCommand(a *cli.App) *cobra.Command {
	return newNodeCommand(a, &cobra.Command{
		Use:     "remove NODE",
		Example: "almanac cluster remove 3",
		Short:   "Take a drained or lost node out of the cluster for good",
		Long: `Take a node out of the cluster for good: one that was drained, or one that is lost. If it
is lost, other nodes take over its replicas at once. Its id is never used again, and a
process that comes back with its data ends with an error.`,
	}, func(ctx context.Context, c *client.Client, id uint64) error {
		n, err := c.Cluster.Remove(ctx, id)
		if err != nil {
			return err
		}
		return waitForNodeState(ctx, a, cli.WaitFlags{NoWait: true}, n, "", nil)
	})
}

func newLeaveCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	cmd := &cobra.Command{
		Use:     "leave",
		Example: "almanac cluster leave --endpoints 127.0.0.1:7410",
		Short:   "Drain the node at --endpoints, remove it, and end its process",
		Long: `Drain the node at --endpoints, remove it from the cluster, and end its process with exit
code 0. If you interrupt the command, the node stays drained; the same command goes on.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(a.Endpoints) != 1 {
				return cli.Usagef("--endpoints names %d nodes, and one is to leave", len(a.Endpoints))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				n, err := c.Cluster.Leave(cmd.Context(), 0)
				if err != nil {
					return err
				}
				id := n.GetNodeId()
				return waitForNodeState(cmd.Context(), a, w, n, allocator.Removed,
					func(ctx context.Context) (*almanacv1.Node, error) { return c.Cluster.Leave(ctx, id) })
			})
		},
	}
	w.Flags(cmd)
	return cmd
}
