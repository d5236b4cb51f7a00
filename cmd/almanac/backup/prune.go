package backup

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

const (
	versionedProblem = "the bucket has versioning, so the deleted chunks still take up space as noncurrent versions"
	versionedRemedy  = "unless the bucket has a lifecycle rule that expires noncurrent versions, add one"
)

func newPruneCommand(a *cli.App) *cobra.Command {
	var keep retention
	cmd := &cobra.Command{
		Use:   "prune FROM --keep 30d",
		Short: "Delete old backups, and the data that no remaining backup needs",
		Long: `Delete the backups that are older than the duration given by --keep. FROM is the location of the
backups: a directory on this machine or an s3:// URL.

Write the duration like 36h, 30d, 2w, 6mo or 1y. The unit "mo" means months, and "min" means
minutes. A month counts as 31 days, and a year as 366 days.

An old backup is deleted only if a newer backup can replace it. The newer backup must:
  - be a backup of the same cluster,
  - be intact, and
  - not exclude any keyspace or topic that the old backup contains.
As a result, the newest complete backup of each cluster is never deleted.

Backups store their data in files called chunks, and several backups can share a chunk. To check
that the newer backup is intact, the command reads the chunks that differ between the two
backups.

The command frees the chunks that only the deleted backups used, and needs no free space to do
so. Any other unused chunk may belong to a backup in progress, so its deletion is deferred until
it is a week old. The command never deletes files that Almanac did not write.

A bucket with versioning keeps deleted chunks until a lifecycle rule expires its noncurrent
versions.`,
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
			from, err := openLocation(cmd, a, args[0])
			if err != nil {
				return err
			}
			now := time.Now()
			cutoff := now.Add(-keep.duration)
			fmt.Fprintf(a.Err, "retention is %s: pruning backups from before %s\n", &keep, cutoff.Format(time.RFC3339))
			ctx, stop := cli.UntilHangup(cmd.Context()) // A killed prune would leave its chunks.
			defer stop()
			pruned, err := from.Prune(ctx, cutoff, now)
			if err != nil {
				if len(pruned.Backups) > 0 {
					a.Note("these backups were deleted before the error: " + strings.Join(pruned.Backups, ", "))
				}
				return err
			}
			for _, spared := range pruned.Spared {
				fmt.Fprintf(a.Err, "kept backup %s: %s\n", spared.Name, cli.Printable([]byte(spared.Reason)))
			}
			if pruned.Deferred > 0 {
				a.Note(cli.ByteCount(pruned.Deferred) + " of chunks belong to no finished backup. A backup in " +
					"progress may need them, so they are deleted only when they are a week old")
			}
			effect := "freed"
			if pruned.Versioned {
				effect = "deleted"
				a.Note(versionedProblem + "; " + versionedRemedy)
			}
			r := (&cli.Record{}).Num("backups", int64(len(pruned.Backups))).Num("bytes", int64(pruned.Bytes)).
				As(effect, cli.ByteCount(pruned.Bytes))
			r.Num("deferred_bytes", int64(pruned.Deferred)).As("deferred", cli.ByteCount(pruned.Deferred))
			return a.List([]*cli.Record{r})
		},
	}
	cmd.Flags().Var(&keep, "keep", "how long to keep backups, such as 30d, 6mo or 1y. This flag is required")
	cli.YesFlag(cmd, new(bool))
	return cmd
}
