package cluster

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newMoveCommand(a *cli.App) *cobra.Command {
	var w cli.WaitFlags
	var from, to uint64
	cmd := &cobra.Command{
		Use:     "move RANGE --from NODE --to NODE",
		Example: "almanac cluster move 7 --from 1 --to 4",
		Short:   "Move a replica of a range (shard) to another node",
		Long: `Move a replica of a range (shard) to another node. RANGE is a range ID, as shown by
"almanac cluster ranges". NODE is a node ID, as shown by "almanac cluster nodes". The command
waits until the move is complete.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			id, err := parseID("RANGE", args[0])
			if err != nil {
				return err
			}
			if from == 0 || to == 0 {
				return cli.Usagef(
					"--from and --to are required: pass the ID of the replica's current node as --from, and the ID " +
						"of its new node as --to")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				operator, err := c.Cluster.Move(cmd.Context(), id, from, to)
				if err == nil && !w.NoWait {
					err = waitForMove(cmd.Context(), a, c, w, id, from, to)
				}
				if err != nil {
					return err
				}
				r := &cli.Record{}
				r.Num("operator_id", int64(operator)).Named("operator").Num("range_id", int64(id)).Named("range")
				return a.Details(r.Num("from", int64(from)).Num("to", int64(to)))
			})
		},
	}
	cmd.Flags().Uint64Var(&from, "from", 0, "ID of the node that has the replica")
	cmd.Flags().Uint64Var(&to, "to", 0, "ID of the node to move the replica to")
	w.Flags(cmd)
	return cmd
}

// waitForMove waits until a replica has moved.
func waitForMove(ctx context.Context, a *cli.App, c *client.Client, w cli.WaitFlags, id, from, to uint64) error {
	remedy := fmt.Sprintf("to follow the progress, run `almanac cluster operators`; to stop the move, run: almanac "+
		"cluster operators cancel %d", id)
	return w.Until(ctx, a, remedy, func(ctx context.Context) (string, bool, error) {
		operators, err := c.Cluster.Operators(ctx, true)
		if err != nil {
			return "", false, err
		}
		for _, o := range operators {
			if steps, step := o.GetSteps(), int(o.GetStep()); o.GetRangeId() == id && step > 0 && step <= len(steps) {
				return fmt.Sprintf("range %d: %s", id, steps[step-1]), false, nil
			}
		}
		return "", true, checkMoved(ctx, c, id, from, to)
	})
}

// checkMoved is called after a replica move has ended. It returns an error if the move did not
// succeed.
func checkMoved(ctx context.Context, c *client.Client, id, from, to uint64) error {
	ranges, err := c.Cluster.Ranges(ctx, "", "")
	if err != nil {
		return err
	}
	for _, r := range ranges {
		if r.GetRangeId() == id && slices.Contains(r.GetReplicas(), to) && !slices.Contains(r.GetReplicas(), from) {
			return nil
		}
	}
	return &client.Error{Reason: client.ReasonCancelled,
		Message: fmt.Sprintf(
			"range %d did not move to node %d: the move was cancelled, or the node can no longer accept the replica",
			id, to),
		Remedy: "check the node with almanac cluster nodes, then retry"}
}

func newTransferCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "transfer-leader RANGE NODE",
		Example: "almanac cluster transfer-leader 7 2",
		Short:   "Transfer the leadership of a range (shard) to another node",
		Long: `Transfer the leadership of a range (shard) to another node. RANGE is the ID of the range, and
NODE is the ID of the new leader. To look them up, run "almanac cluster ranges". The new leader
must already have a replica of the range.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			id, err := parseID("RANGE", args[0])
			if err != nil {
				return err
			}
			node, err := parseID("NODE", args[1])
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if err := c.Cluster.TransferLeader(cmd.Context(), id, node); err != nil {
					return err
				}
				r := &cli.Record{}
				return a.Details(r.Num("range_id", int64(id)).Named("range").Node("leader", node))
			})
		},
	}
}

func newOperatorsCommand(a *cli.App) *cobra.Command {
	var all bool
	cmd := &cobra.Command{
		Use:     "operators",
		Example: "almanac cluster operators --all",
		Short:   "List the replica changes in progress, and the reason for each change",
		Long: `List the replica changes in progress, and their reasons. Each change is called an operator, and
consists of a sequence of steps on one range (shard). For example, an operator can move a
replica to another node, replace a replica whose node has died, or merge two ranges.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				operators, err := c.Cluster.Operators(cmd.Context(), all)
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(operators))
				for i, o := range operators {
					r := &cli.Record{}
					r.Num("id", int64(o.GetId())).Num("range_id", int64(o.GetRangeId())).Named("range").
						Str("kind", o.GetKind()).Str("origin", o.GetOrigin()).Str("state", o.GetState())
					r.Texts("steps", o.GetSteps(), ", ").Num("step", int64(o.GetStep())).Str("reason", o.GetReason())
					r.Num("progress", int64(o.GetProgress())).Shown(fmt.Sprintf("%d %%", o.GetProgress()))
					records[i] = r.Num("age_ms", o.GetAgeMs()).
						As("age", cli.SpanText(time.Duration(o.GetAgeMs())*time.Millisecond))
				}
				return a.List(records)
			})
		},
	}
	cmd.Flags().BoolVar(&all, "all", false,
		"also list changes that have not started, because they are queued or no node has free capacity")
	cmd.AddCommand(&cobra.Command{
		Use:     "cancel ID",
		Example: "almanac cluster operators cancel 7",
		Short:   "Cancel a replica move that a user requested, or a merge",
		Long: `Cancel a replica move that a user requested, or a merge whose replicas are still moving. ID
identifies the operator, as shown by "almanac cluster operators". If a new replica has already
been copied completely, it stays on its node.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			id, err := parseID("ID", args[0])
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				return c.Cluster.CancelOperator(cmd.Context(), id)
			})
		},
	})
	return cmd
}

// parseID parses the ID of a range, a node or an operator. An operator is a background task that
// changes replicas. If parsing fails, the error refers to the command-line argument as `what`.
func parseID(what, arg string) (uint64, error) {
	id, err := strconv.ParseUint(arg, 10, 64)
	if err != nil || id == 0 {
		return 0, cli.Usagef("%s must be an integer greater than 0, not %q", what, arg)
	}
	return id, nil
}
