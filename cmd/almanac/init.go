package main

import (
	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newInitCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "init",
		Example: "almanac init --endpoints 127.0.0.1:7400",
		Short:   "Form a cluster out of the nodes that name each other in --join",
		Long: `Form a cluster out of the nodes that were started with --join and name each other
there. Any of them may be asked, several at once, and again after a failure: one of them
decides, and it fails until a majority of them answers. Formed already, it says so.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Cluster.Init(cmd.Context())
				if err != nil {
					return err
				}
				rec := &cli.Record{}
				rec.Str("cluster_id", r.GetClusterId()).Named("cluster").Node("node_id", r.GetNodeId()).
					Named("answered by node")
				return a.Details(rec)
			})
		},
	}
}
