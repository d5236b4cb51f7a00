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
		Short:   "Show the ranges that replicate by chains, and for what they wait",
		Long: `Show the ranges that replicate by chains, each from head to tail, and for what they wait. Then
come the replicas that do not serve, with their role:

joining  takes writes, and may lack earlier ones. That takes less than a second
syncing  gets from the tail what it lacks. Large ranges need time; the setting snapshot-rate
         allows more
out      its node was silent, unreachable or too slow: start it, or look at its disk and
         network. After the third time within ten minutes it waits a minute
orphan   its data was given up: recover or discard it with "almanac cluster chain"`,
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
	cmd.Flags().StringVar(&keyspace, "keyspace", "", "only ranges of this keyspace")
	cmd.Flags().StringVar(&topic, "topic", "", "only ranges of this topic")
	cmd.Flags().Uint64Var(&node, "node", 0, "only ranges with a replica on this node")
	return cmd
}

func newChainCommand(a *cli.App) *cobra.Command {
	chain := &cobra.Command{
		Use:     "chain",
		Example: "almanac cluster chain reorder 7 2 3 1",
		Short:   "Change a chain",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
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
		Short:   "Have writes pass through the nodes of a chain in this order, the head first",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return cli.Usagef("nodes are missing: name the range, then all nodes that its writes pass through, " +
					"as almanac cluster chains shows them")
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
		Short:   "Give another node a replica of a chain",
		Long: `Give another node a replica of a chain, and wait until it serves. If the chain has as many
replicas as its keyspace or topic wants, it keeps one more from then on. The new replica is
the tail, unless --at says where it goes once it has all data: 1 makes it the head.`,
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
	cmd.Flags().Uint32Var(&at, "at", 0, "its position, 1 for the head; 0: the last")
	w.Flags(cmd)
	return cmd
}

// extendChain gives a node a replica, and waits until it serves at its position.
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
				Message: fmt.Sprintf("node %d is to have no replica any more", node),
				Remedy:  "somebody else ended that; see almanac cluster chains"}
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

// waitEffective waits until the nodes of a chain have taken over its last change, and returns the chain
// as it is then.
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
		return "the nodes of the chain take over the change", chain.GetEffective(), nil
	})
	return chain, err
}

func newChainRemoveCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	cmd := &cobra.Command{
		Use:     "remove RANGE NODE",
		Example: "almanac cluster chain remove 7 4",
		Short:   "Take the replica of a node out of a chain, which has one less from then on",
		Args:    cli.CheckArgs,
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
		Short:   "Have a chain go on with the data of one node, if the nodes that surely had all are lost",
		Long: `Have a chain go on with the data of one node, although acknowledged writes may be lost.
That is only for chains whose last node with all data never comes back: make sure that it
does not run any more. If it does come back, its replica is an orphan: it keeps its data and
serves nothing, until you recover or discard it. Without --accept-data-loss the command
changes nothing and says what would be lost.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if from == 0 {
				return cli.Usagef("--from is missing: name the node whose data to go on with; almanac cluster chains " +
					"shows what each has")
			}
			return changeChain(cmd.Context(), a, cli.WaitFlags{NoWait: true}, args[0], &almanacv1.ChangeChainRequest{
				Change: &almanacv1.ChangeChainRequest_Recover{Recover: from}, AcceptDataLoss: accept,
			})
		},
	}
	cmd.Flags().Uint64Var(&from, "from", 0, "the node whose data to go on with")
	acceptVar(cmd, &accept)
	return cmd
}

func newChainDiscardCommand(a *cli.App) *cobra.Command {
	var accept bool
	cmd := &cobra.Command{
		Use:     "discard RANGE NODE",
		Example: "almanac cluster chain discard 7 1 --accept-data-loss",
		Short:   "Destroy what a node kept when the chain went on without its data",
		Args:    cli.CheckArgs,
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
	cmd.Flags().BoolVar(accept, "accept-data-loss", false, "do it although acknowledged writes may be lost")
}

// changeChain changes the chain of a range, waits until its nodes have taken that over, and shows
// which nodes it has then.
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

// changedRecord shows which nodes a chain has after a change, without those of orphans.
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
