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
	"github.com/almanacdb/almanac/internal/core/fault"
)

func newChainsCommand(a *cli.App) *cobra.Command {
	var keyspace, topic string
	var node uint64
	cmd := &cobra.Command{
		Use:     "chains [RANGE]",
		Example: "almanac cluster chains --keyspace prices\nalmanac cluster chains 7",
		Short:   "List the ranges (shards) that use chain replication, and their state",
		Long: `List the ranges that use chain replication, and their state. A range is a shard of the data. To
show only one range, pass its ID as RANGE.

The replicas of such a range form a chain. Writes enter at the first replica (the head) and are
committed by the last replica (the tail). Each row lists the chain's nodes from head to tail. If
a chain is waiting for something, the row also shows the reason.

A replica that is not serving requests has one of these labels:
  joining  The replica receives new writes, but may still lack earlier writes. This state lasts
           less than a second.
  syncing  The replica is copying missing data from the tail. To speed up the copy, raise the
           cluster setting "snapshot-rate".
  out      The replica was dropped from the chain because its node was unreachable or too slow.
           Start the node, or check its disk and network. A replica that is dropped three
           times in ten minutes must wait one minute before it rejoins.
  orphan   The replica was left out when the chain was recovered from another node's data. To
           delete the replica, run "almanac cluster chain discard". To use its data instead,
           run "almanac cluster chain recover".`,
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
	cmd.Flags().Uint64Var(&node, "node", 0, "list only ranges that have a replica on this node (a node ID)")
	return cmd
}

func newChainCommand(a *cli.App) *cobra.Command {
	chain := &cobra.Command{
		Use:     "chain",
		Example: "almanac cluster chain reorder 7 2 3 1",
		Short:   "Change the replicas of a range (shard) that uses chain replication",
		Long: `Change the replicas of a range that uses chain replication. A range is a shard of the data, and
its replicas form a chain. Writes enter at the first replica (the head), travel along the chain,
and are committed by the last replica (the tail).

The subcommands take range IDs and node IDs. To look them up, run "almanac cluster chains".`,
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
		Long: `Change the order of the nodes in a replication chain. The chain consists of the replicas of one
range (shard). Writes enter at its first node (the head) and are committed by its last node (the
tail).

RANGE is the ID of the range. The NODE arguments are node IDs in the new order, starting with
the head. List every node that writes currently pass through. To see the range IDs and the
current order, run "almanac cluster chains".`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return cli.Usagef("arguments are missing: pass the range ID, followed by the IDs of the chain's " +
					"nodes in the new order; see `almanac cluster chains`")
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
		Short:   "Add a replica to a replication chain",
		Long: `Add a replica to a replication chain. The chain consists of the replicas of one range (shard).
RANGE is the ID of the range, as shown by "almanac cluster chains". NODE is the ID of the node
that gets the new replica, as shown by "almanac cluster nodes".

The new replica copies the range's data and joins at the end of the chain. If you pass --at, the
replica then moves to that position. The command waits until the replica is serving requests.

Each chain has a target number of replicas, which it inherits from its keyspace or topic. If the
chain is already at its target, this command raises the target by one.`,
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
		"position of the new replica in the chain: 1 is the first (the head), and 0 means the last (the tail)")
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
	if err := w.Until(ctx, a, "see `almanac cluster chains`", func(ctx context.Context) (string, bool, error) {
		now, err := c.Cluster.Chains(ctx, change.RangeId, "", "")
		if err != nil {
			return "", false, err
		}
		chain = now[0]
		i := slices.IndexFunc(chain.GetMembers(), func(m *almanacv1.ChainMember) bool { return m.GetNodeId() == node })
		if i < 0 {
			return "", false, &client.Error{Reason: client.ReasonCancelled,
				Message: fmt.Sprintf("node %d was removed from the chain before its replica was ready", node),
				Remedy:  "check whether another user removed the node from the chain; see `almanac cluster chains`"}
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
	err := w.Until(ctx, a, "see `almanac cluster chains`", func(ctx context.Context) (string, bool, error) {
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
		Long: `Remove a node's replica from a replication chain. The chain consists of the replicas of one
range (shard). RANGE is the ID of the range, and NODE is the ID of the node. To look them up,
run "almanac cluster chains".

The command also lowers the chain's target number of replicas by one, so the cluster does not
replace the removed replica.`,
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
		Short:   "Restart a replication chain from one node's data; acknowledged writes may be lost",
		Long: `Restart a replication chain from one node's data. Acknowledged writes that this node lacks are
lost. The chain consists of the replicas of one range (shard). RANGE is the ID of the range, as
shown by "almanac cluster chains".

Use this command only if all nodes with up-to-date replicas are permanently lost. First make
sure that those nodes are no longer running.

If a lost node does return later, its replica becomes an orphan, which keeps its data but serves
no requests. You can delete the orphan with "almanac cluster chain discard". To use the orphan's
data instead, run this command again with the orphan's node as --from.

If the range belongs to a keyspace that uses leases or locks, run "almanac etcd repair-leases"
afterwards.

Without --accept-data-loss, the command only reports what would be lost, and changes nothing.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if from == 0 {
				return cli.Usagef("--from is missing: pass the ID of the node whose data to keep; to see how much " +
					"data each node has, run `almanac cluster chains`")
			}
			return changeChain(cmd.Context(), a, cli.WaitFlags{NoWait: true}, args[0], &almanacv1.ChangeChainRequest{
				Change: &almanacv1.ChangeChainRequest_Recover{Recover: from}, AcceptDataLoss: accept,
			})
		},
	}
	cmd.Flags().Uint64Var(&from, "from", 0, "ID of the node whose data is used to restart the chain")
	acceptVar(cmd, &accept)
	return cmd
}

func newChainDiscardCommand(a *cli.App) *cobra.Command {
	var accept bool
	cmd := &cobra.Command{
		Use:     "discard RANGE NODE",
		Example: "almanac cluster chain discard 7 1 --accept-data-loss",
		Short:   "Delete an orphaned replica, which was left out when its chain was recovered",
		Long: `Delete an orphaned replica of a replication chain. An orphan is a replica that was left out when
"almanac cluster chain recover" restarted the chain from another node's data.

RANGE is the ID of the range (shard), and NODE is the ID of the node that has the orphan. To
look them up, run "almanac cluster chains".

The orphan may hold the only copy of some acknowledged writes, so you must pass
--accept-data-loss.`,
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

// changeChain requests a change to the chain of a range, and waits until the chain's nodes have
// applied the change. It then prints the resulting members.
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
		if k := done.GetChain().GetKeyspace(); k != "" && change.GetRecover() != 0 {
			fmt.Fprintf(a.Err, "warning: leased keys and locks may now never expire; once all ranges of the keyspace "+
				"are available, run `almanac etcd repair-leases --keyspace %s`\n", fault.ShellQuote(k))
		}
		chain, err := waitEffective(ctx, a, c, w, done.GetChain())
		if err != nil {
			return err
		}
		return a.Details(changedRecord(chain))
	})
}

// changedRecord returns the record to print after a chain was changed. It omits orphans, which are
// replicas that a forced recovery left out of the chain.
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
