package main

import (
	"context"
	"errors"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// initRetryDelay is the pause between the attempts of init --wait.
const initRetryDelay = time.Second

func newInitCommand(a *cli.App) *cobra.Command {
	var expect uint32
	var wait time.Duration
	cmd := &cobra.Command{
		Use:     "init",
		Example: "almanac init --endpoints 127.0.0.1:7400\nalmanac init --expect 3 --wait 10m",
		Short:   "Initialize a new cluster from nodes that were started with --join",
		Long: `Initialize a new cluster. First start each node with "almanac start --join", listing the peer
addresses of all nodes. Then run this command once, with --endpoints set to any one of the
nodes. The command fails if it cannot reach a majority of the nodes.

If the nodes find each other by DNS (--join dns:NAME:PORT), start exactly N nodes and pass
--expect N. Start further nodes only afterwards.

It is safe to retry the command, or to run it against several nodes at once. Only one cluster is
created. If the cluster is already initialized, the command reports that.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if wait < 0 {
				return cli.Usagef("--wait must not be negative")
			}
			for until, noted := time.Now().Add(wait), ""; ; {
				err := initialize(cmd.Context(), a, expect)
				// Only the nodes' errors, and failures to reach them, can go away.
				var e *client.Error
				if !errors.As(err, &e) || !time.Now().Before(until) {
					return err
				}
				if err.Error() != noted {
					noted = err.Error()
					a.Note("waiting, because " + noted)
				}
				select {
				case <-cmd.Context().Done():
					return err
				case <-time.After(initRetryDelay):
				}
			}
		},
	}
	cmd.Flags().Uint32Var(&expect, "expect", 0,
		"fail unless exactly this many nodes form the cluster; required with --join dns:NAME:PORT")
	cli.SpanVar(cmd.Flags(), &wait, "wait", 0, "keep retrying for this long, while the nodes are still starting")
	return cmd
}

func initialize(ctx context.Context, a *cli.App, expect uint32) error {
	return a.With(ctx, func(c *client.Client) error {
		r, err := c.Cluster.InitExpecting(ctx, expect)
		if err != nil {
			return err
		}
		rec := &cli.Record{}
		rec.Str("cluster_id", r.GetClusterId()).Named("cluster").Node("node_id", r.GetNodeId()).
			Named("answered by node")
		return a.Details(rec)
	})
}
