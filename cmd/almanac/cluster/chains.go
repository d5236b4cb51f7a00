package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
)

func newChainsCommand(a *cli.App) *cobra.Command {
	var keyspace, topic string
	var node uint64
	cmd := &cobra.Command{
		Use:     "chains [RANGE]",
		Example: "almanac cluster chains --keyspace prices\nalmanac cluster chains 7",
		Short:   "List the ranges that use chain replication, and their state",
		Long: `List the ranges that use chain replication, and their state. A range is a shard of the data. In
a chain, writes enter at the first replica (the head) and are committed by the last (the tail).

Each row shows the nodes from head to tail, and what the chain is waiting for, if anything. A
replica that is not serving is marked with its role:
  joining  receives new writes but may lack earlier ones; this lasts less than a second
  syncing  is copying missing data from the tail; to speed up large ranges, raise the cluster
           setting snapshot-rate
  out      its node was unresponsive, unreachable or too slow; start it, or check its disk and
           network; after dropping out three times in ten minutes, it waits a minute to rejoin
  orphan   the chain was recovered without this replica's data; use "almanac cluster chain
           recover" or "almanac cluster chain discard"`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			id := uint64(0)
			if len(args) > 0 {
				if id, err = parseID("RANGE", args[0]); err != nil {
					return err
				}
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				chains, err := c.Cluster.Chains(cmd.Context(), id, keyspace, topic)
				if err != nil {
					return err
				}
				var records []*cli.Record
				for _, x := range chains {
					if node == 0 || slices.ContainsFunc(x.GetMembers(), func(m *almanacv1.ChainMember) bool {
						return m.GetNodeId() == node
					}) {
						records = append(records, chainRecord(x))
					}
				}
				return a.List(records)
			})
		},
	}
	cmd.Flags().StringVar(&keyspace, "keyspace", "", "list only ranges of this keyspace")
	cmd.Flags().StringVar(&topic, "topic", "", "list only ranges of this topic")
	cmd.Flags().Uint64Var(&node, "node", 0, "list only ranges with a replica on the node with this ID")
	return cmd
}

func newChainCommand(a *cli.App) *cobra.Command {
	chain := &cobra.Command{
		Use:     "chain",
		Example: "almanac cluster chain reorder 7 2 3 1",
		Short:   "Change the replicas of a range that uses chain replication",
		Long: `Change the replicas of a range that uses chain replication. A range is a shard of the data. In a
chain, writes enter at the first replica (the head), pass through all others, and are committed
by the last (the tail). "almanac cluster chains" shows the range and node IDs that these
commands take.`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	chain.AddCommand(newChainReorderCommand(a), newChainAddCommand(a), newChainRemoveCommand(a),
		newChainRecoverCommand(a), newChainDiscardCommand(a))
	return chain
}

func newChainReorderCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	cmd := &cobra.Command{
		Use:     "reorder RANGE NODE...",
		Example: "almanac cluster chain reorder 7 2 3 1",
		Short:   "Change the order of the nodes in a replication chain",
		Long: `Change the order of the nodes in a replication chain. List the IDs of all nodes that writes pass
through, from the new head, where writes enter, to the new tail, which commits them.
"almanac cluster chains" shows range IDs and the current order.`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return cli.Usagef("arguments are missing: pass the range ID, then all nodes that its writes pass " +
					"through, as shown by almanac cluster chains")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			order := &almanacv1.ChainOrder{NodeIds: make([]uint64, len(args)-1)}
			for i := range order.NodeIds {
				if order.NodeIds[i], err = parseID("NODE", args[i+1]); err != nil {
					return err
				}
			}
			return changeChain(cmd.Context(), a, w, args[0],
				&almanacv1.ChangeChainRequest{Change: &almanacv1.ChangeChainRequest_Reorder{Reorder: order}})
		},
	}
	w.Flags(cmd)
	return cmd
}

func newChainAddCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	var at uint32
	cmd := &cobra.Command{
		Use:     "add RANGE NODE",
		Example: "almanac cluster chain add 7 4\nalmanac cluster chain add 7 4 --at 1",
		Short:   "Add a replica on another node to a replication chain",
		Long: `Add a replica on another node to a replication chain. RANGE and NODE are IDs; see
"almanac cluster chains" and "almanac cluster nodes". The command waits until the replica is
serving.

The new replica first copies the range's data, and then joins at the end of the chain, as its
tail. It never joins as the head, where writes enter, because the head must have all data. With
--at, the chain is reordered once the replica is serving, so --at 1 does make it the head in
that second step.

If the chain already has as many replicas as its keyspace or topic specifies, its target number
of replicas increases by one.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			node, err := parseID("NODE", args[1])
			if err != nil {
				return err
			}
			change := &almanacv1.ChangeChainRequest{Change: &almanacv1.ChangeChainRequest_Add{Add: node}, AddAt: at}
			if change.RangeId, err = parseID("RANGE", args[0]); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				return extendChain(cmd.Context(), a, c, w, change)
			})
		},
	}
	cmd.Flags().Uint32Var(&at, "at", 0,
		"final position of the replica in the chain, where 1 is the head; 0 means the tail")
	w.Flags(cmd)
	return cmd
}

// extendChain adds a replica to a chain, and waits until it is serving at the requested position.
func extendChain(
	ctx context.Context, a *cli.App, c *client.Client, w cli.WaitFlags, change *almanacv1.ChangeChainRequest,
) error {
	done, err := c.Cluster.ChangeChain(ctx, change)
	if err != nil {
		return err
	}
	node, chain := change.GetAdd(), done.GetChain()
	if err := w.Until(ctx, a, "see almanac cluster chains", func(ctx context.Context) (string, bool, error) {
		now, err := c.Cluster.Chains(ctx, change.RangeId, "", "")
		if err != nil {
			return "", false, err
		}
		chain = now[0]
		i := slices.IndexFunc(chain.GetMembers(), func(m *almanacv1.ChainMember) bool { return m.GetNodeId() == node })
		if i < 0 {
			return "", false, &client.Error{Reason: client.ReasonCancelled,
				Message: fmt.Sprintf("node %d was removed from the chain before its replica was ready", node),
				Remedy:  "check whether another user removed it; see almanac cluster chains"}
		}
		m := chain.GetMembers()[i]
		there := m.GetRole() == base.RoleServing.String() &&
			(change.AddAt == 0 || m.GetPosition() == change.AddAt && chain.GetEffective())
		return fmt.Sprintf("node %d is %s, at position %d", node, m.GetRole(), m.GetPosition()), there, nil
	}); err != nil {
		return err
	}
	return a.Details(changedRecord(chain))
}

// waitEffective waits until the nodes of a chain have applied its latest configuration, and returns
// the chain's state at that time.
func waitEffective(
	ctx context.Context, a *cli.App, c *client.Client, w cli.WaitFlags, chain *almanacv1.Chain,
) (*almanacv1.Chain, error) {
	err := w.Until(ctx, a, "see almanac cluster chains", func(ctx context.Context) (string, bool, error) {
		if !chain.GetEffective() {
			now, err := c.Cluster.Chains(ctx, chain.GetRangeId(), "", "")
			if err != nil {
				return "", false, err
			}
			chain = now[0]
		}
		return "waiting for the nodes of the chain to apply the change", chain.GetEffective(), nil
	})
	return chain, err
}

func newChainRemoveCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	cmd := &cobra.Command{
		Use:     "remove RANGE NODE",
		Example: "almanac cluster chain remove 7 4",
		Short:   "Remove a node's replica from a replication chain",
		Long: `Remove a node's replica from a replication chain. The replica is not replaced: the chain's
target number of replicas decreases by one. RANGE and NODE are IDs, as shown by
"almanac cluster chains".`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			node, err := parseID("NODE", args[1])
			if err != nil {
				return err
			}
			return changeChain(cmd.Context(), a, w, args[0],
				&almanacv1.ChangeChainRequest{Change: &almanacv1.ChangeChainRequest_Remove{Remove: node}})
		},
	}
	w.Flags(cmd)
	return cmd
}

func newChainRecoverCommand(a *cli.App) *cobra.Command {
	var from uint64
	var accept bool
	cmd := &cobra.Command{
		Use:     "recover RANGE --from NODE",
		Example: "almanac cluster chain recover 7 --from 2 --accept-data-loss",
		Short:   "Restart a replication chain from one node's data, accepting data loss",
		Long: `Restart a replication chain from one node's data, accepting data loss. Acknowledged writes may
be lost.

Use this command only if the last node that had all of the range's data is permanently lost, and
make sure that it is no longer running. If that node does return, its replica becomes an orphan:
it keeps its data but serves nothing, until you recover from it or discard it.

Without --accept-data-loss, the command changes nothing and reports what would be lost.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if from == 0 {
				return cli.Usagef("--from is missing: specify the node whose data to keep; almanac cluster chains " +
					"shows how much each node has")
			}
			return changeChain(cmd.Context(), a, cli.WaitFlags{NoWait: true}, args[0], &almanacv1.ChangeChainRequest{
				Change: &almanacv1.ChangeChainRequest_Recover{Recover: from}, AcceptDataLoss: accept,
			})
		},
	}
	cmd.Flags().Uint64Var(&from, "from", 0, "ID of the node whose data the chain continues with")
	acceptVar(cmd, &accept)
	return cmd
}

func newChainDiscardCommand(a *cli.App) *cobra.Command {
	var accept bool
	cmd := &cobra.Command{
		Use:     "discard RANGE NODE",
		Example: "almanac cluster chain discard 7 1 --accept-data-loss",
		Short:   "Delete an orphaned replica of a replication chain",
		Long: `Delete an orphaned replica of a replication chain. A replica becomes an orphan when its chain is
recovered from another node's data with "almanac cluster chain recover". It may hold the only
copy of some acknowledged writes, so the command requires --accept-data-loss. RANGE and NODE are
IDs, as shown by "almanac cluster chains".`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			node, err := parseID("NODE", args[1])
			if err != nil {
				return err
			}
			return changeChain(cmd.Context(), a, cli.WaitFlags{NoWait: true}, args[0], &almanacv1.ChangeChainRequest{
				Change: &almanacv1.ChangeChainRequest_Discard{Discard: node}, AcceptDataLoss: accept,
			})
		},
	}
	acceptVar(cmd, &accept)
	return cmd
}

func acceptVar(cmd *cobra.Command, accept *bool) {
	cmd.Flags().BoolVar(accept, "accept-data-loss", false, "proceed even though acknowledged writes may be lost")
}

// changeChain requests a change to the chain of a range, waits until its nodes have applied it, and
// prints the resulting members.
func changeChain(
	ctx context.Context, a *cli.App, w cli.WaitFlags, id string, change *almanacv1.ChangeChainRequest,
) (err error) {
	if change.RangeId, err = parseID("RANGE", id); err != nil {
		return err
	}
	return a.With(ctx, func(c *client.Client) error {
		done, err := c.Cluster.ChangeChain(ctx, change)
		if err != nil {
			return err
		}
		chain, err := waitEffective(ctx, a, c, w, done.GetChain())
		if err != nil {
			return err
		}
		return a.Details(changedRecord(chain))
	})
}

// changedRecord returns the output for a changed chain. It omits orphaned replicas.
func changedRecord(c *almanacv1.Chain) *cli.Record {
	var members []uint64
	for _, m := range c.GetMembers() {
		if m.GetRole() != base.RoleOrphan.String() {
			members = append(members, m.GetNodeId())
		}
	}
	r := &cli.Record{}
	return r.Num("range_id", int64(c.GetRangeId())).Named("range").Num("epoch", int64(c.GetEpoch())).
		List("members", members)
}

func chainRecord(c *almanacv1.Chain) *cli.Record {
	r := &cli.Record{}
	r.Num("range_id", int64(c.GetRangeId())).Named("range").Str("keyspace", c.GetKeyspace()).Str("topic", c.GetTopic()).
		Num("epoch", int64(c.GetEpoch()))
	var path, others []string
	var members []*cli.Record
	for _, m := range c.GetMembers() {
		switch node := fmt.Sprint(m.GetNodeId()); {
		case m.GetPosition() == 0:
			others = append(others, fmt.Sprintf(", %s (%s)", node, m.GetRole()))
		case m.GetRole() != "serving":
			path = append(path, fmt.Sprintf("%s (%s)", node, m.GetRole()))
		default:
			path = append(path, node)
		}
		members = append(members, memberRecord(m))
	}
	values := (&cli.Record{}).Objects("members", "", members).Num("term", int64(c.GetTerm())).
		Flag("effective", c.GetEffective())
	values.Node("head", c.GetHead()).Node("tail", c.GetTail()).Num("target_replicas", int64(c.GetTargetReplicas()))
	r.Column("nodes", strings.Join(path, " → ")+strings.Join(others, ""), values)
	return r.Str("state", c.GetState()).Str("waiting_for", c.GetWaitingFor())
}

func memberRecord(m *almanacv1.ChainMember) *cli.Record {
	r := &cli.Record{}
	r.Num("node_id", int64(m.GetNodeId())).Num("replica_id", int64(m.GetReplicaId())).Str("role", m.GetRole()).
		Num("position", int64(m.GetPosition()))
	r.Num("epoch", int64(m.GetEpoch())).Flag("active", m.GetActive())
	r.Num("last", int64(m.GetLast())).Num("saved", int64(m.GetSaved())).Num("commit", int64(m.GetCommit())).
		Num("applied", int64(m.GetApplied()))
	return r.Num("dirty", int64(m.GetDirty())).Num("lag_bytes", int64(m.GetLagBytes())).Num("lease_ms", m.GetLeaseMs()).
		Num("writes_share", int64(m.GetWritesShare())).Str("why", m.GetWhy())
}
