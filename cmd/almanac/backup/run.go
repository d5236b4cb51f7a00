package backup

import (
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

const day = 24 * time.Hour

// runFlags are the flags of `almanac backup run`.
type runFlags struct {
	every               time.Duration
	keepAll, keepHourly time.Duration
	keep                retention
	noThrottle          bool
}

func newRunCommand(a *cli.App) *cobra.Command {
	f := runFlags{keep: retention{duration: 30 * day}}
	cmd := &cobra.Command{
		Use:   "run TO",
		Short: "Create, verify and prune backups until the command is stopped",
		Long: `Create, verify and prune backups until the command is stopped. TO is the destination: a directory
on this machine or an s3:// URL.

The command takes a backup when it starts, and then at each interval. It reads all new data back
before it completes a backup, and verifies all backups at the destination once a day.

Once an hour, and whenever the destination is full, it deletes old backups. By default, it keeps
every backup for two hours, one an hour for two days, and one a day for 30 days. It deletes only
backups that "almanac backup run" has made, and has the same safeguards as "almanac backup prune".

The command exits with an error if it cannot open the destination, or if its first backup is
denied access. It also exits if authentication with the cluster or with S3 fails for 15 seconds,
so that its supervisor restarts it with the current secrets. It logs all other failures, and
retries with exponential backoff.`,
		Example: `almanac backup run s3://company-backups/almanac --every 5m
almanac backup run /mnt/backups --every 1h --keep 1y --key-file backup.key`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(cmd); err != nil {
				return err
			}
			to, err := openLocation(cmd, a, args[0])
			if cmd.Context().Err() != nil {
				return nil // A signal is the normal way to stop this command.
			}
			if err != nil {
				return err
			}
			s := service{
				app: a, log: a.Logger(), to: to, interval: f.every, noThrottle: f.noThrottle,
				policy: archive.Retention{All: f.keepAll, Hourly: f.keepHourly, Daily: f.keep.duration},
			}
			ctx, stop := cli.UntilHangup(cmd.Context()) // A killed backup would leave its uploads.
			defer stop()
			return s.run(ctx)
		},
	}
	flags := cmd.Flags()
	cli.SpanVar(flags, &f.every, "every", 5*time.Minute, "time between the starts of two backups")
	cli.RetentionVar(flags, &f.keepAll, "keep-all", 2*time.Hour, "how long to keep every backup")
	cli.RetentionVar(flags, &f.keepHourly, "keep-hourly", 2*day, "how long to keep the last backup of each hour")
	flags.Var(&f.keep, "keep", "how long to keep the last backup of each day, such as 30d, 6mo or 1y")
	flags.BoolVar(&f.noThrottle, "no-throttle", false, noThrottleUsage)
	return cmd
}

func (f *runFlags) check(cmd *cobra.Command) error {
	given := cmd.Flags().Changed
	switch {
	case f.every < time.Second:
		return cli.Usagef("--every must be at least 1s")
	case f.keep.duration <= 0:
		return cli.Usagef("--keep must be greater than 0")
	case f.keepAll < 0 || f.keepHourly < 0:
		return cli.Usagef("--keep-all and --keep-hourly must not be negative")
	case given("keep-all") && f.keepAll > f.keep.duration:
		return cli.Usagef("--keep-all must not exceed --keep, which is %s", &f.keep)
	case given("keep-hourly") && f.keepHourly > f.keep.duration:
		return cli.Usagef("--keep-hourly must not exceed --keep, which is %s", &f.keep)
	}
	return nil
}
