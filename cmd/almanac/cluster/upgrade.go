package cluster

import (
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

func newFinalizeCommand(a *cli.App) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:     "finalize",
		Example: "almanac cluster finalize",
		Short:   "Finalize a rolling upgrade, which rules out a rollback",
		Long: `Finalize a rolling upgrade. The cluster then enables the features of the new release, and no node
can return to the previous release. All nodes must be running the new release.

Without this command, the cluster finalizes by itself after the delay in the setting finalize-after.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.Confirm(yes, false, "Finalizing the upgrade, which makes a rollback impossible,"); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Cluster.Finalize(cmd.Context())
				if err != nil {
					return err
				}
				level, err := almanacv1.NewClusterClient(c.Conn()).Level(cmd.Context(), &almanacv1.LevelRequest{})
				// An old node knows only the upgrade to its own release.
				if err == nil && !r.GetChanged() && level.GetLevel() < command.Level {
					a.Note("The node that responded still runs the old release, so this result is about the " +
						"previous upgrade. Upgrade all nodes, and then run this command again.")
				}
				record := (&cli.Record{}).Str("upgrade", "finalized")
				record.Shown("finalized; a rollback is no longer possible")
				return a.Details(record.Flag("changed", r.GetChanged()))
			})
		},
	}
	cli.YesFlag(cmd, &yes)
	return cmd
}

// addUpgrade adds the state of the upgrade to the output of `cluster status`.
func addUpgrade(r *cli.Record, u *almanacv1.Upgrade) {
	state, at := u.GetState(), u.GetFinalizeAtMs()
	switch state {
	case "":
		r.Str("upgrade", "unknown")
		return
	case "finalized":
		r.Str("upgrade", state)
		return
	case "finalizing":
		r.Str("upgrade", state).Shown("finalizing, which waits until all nodes run the new release")
	default:
		r.Str("upgrade", state).Shown("not finalized, so a rollback is possible")
	}
	switch r.Num("finalize_at_ms", at); {
	case at != 0:
		r.As("finalizes by itself", cli.ClockText(at, time.Local))
	case len(u.GetOldNodeIds()) > 0:
		r.As("finalizes by itself", "not before all nodes are upgraded")
	default:
		r.As("finalizes by itself", "not scheduled; see the setting finalize-after")
	}
	r.List("old_node_ids", u.GetOldNodeIds()).Named("nodes to upgrade")
}
