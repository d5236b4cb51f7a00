package backup

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

func newPruneCommand(a *cli.App) *cobra.Command {
	var keep retention
	var yes bool
	cmd := &cobra.Command{
		Use:   "prune FROM --keep 30d",
		Short: "Delete old backups and the data that only they use",
		Long: `Delete the backups that are older than --keep, such as 36h, 30d, 2w, 6mo or 1y. A month counts
as 31 days and a year as 366. The unit m means minutes. FROM is a directory on this machine or
an s3:// URL.

An old backup is deleted only if a later backup of the same cluster replaces it: one that is
intact and omits nothing that the old one has. The newest complete backup of each cluster is
therefore kept, whatever its age.

Backups store their data in chunks, which they share. To check that the later backup is intact,
prune reads the chunks in which the two differ. Chunks that no backup uses are deleted once they
are a week old, because a backup in progress may still need them. Files that Almanac did not
write are never deleted.`,
		Example: "almanac backup prune /mnt/backups --keep 30d",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if !cmd.Flags().Changed("keep") {
				return cli.Usage(errors.New("--keep is missing"),
					"specify how long to keep backups, for example --keep 30d")
			}
			if keep.duration < 0 {
				return cli.Usagef("--keep must not be negative")
			}
			from, err := archive.Open(args[0])
			if err != nil {
				return err
			}
			if keep.mayMeanMonths {
				doing := fmt.Sprintf("deleting backups older than %s (for months, write mo)", &keep)
				if err := a.Confirm(yes, false, doing); err != nil {
					return err
				}
			}
			now := time.Now()
			cutoff := now.Add(-keep.duration)
			fmt.Fprintf(a.Err, "retention is %s: pruning backups from before %s\n", &keep, cutoff.Format(time.RFC3339))
			pruned, err := from.Prune(cmd.Context(), cutoff, now)
			if err != nil {
				return err
			}
			for _, spared := range pruned.Spared {
				fmt.Fprintf(a.Err, "kept backup %s: %s\n", spared.Name, cli.Printable([]byte(spared.Reason)))
			}
			r := (&cli.Record{}).Num("backups", int64(len(pruned.Backups))).Num("bytes", int64(pruned.Bytes)).
				As("freed", cli.ByteCount(pruned.Bytes))
			return a.List([]*cli.Record{r})
		},
	}
	cmd.Flags().Var(&keep, "keep", "how long to keep backups, for example 30d, 6mo or 1y")
	cli.YesFlag(cmd, &yes)
	return cmd
}
