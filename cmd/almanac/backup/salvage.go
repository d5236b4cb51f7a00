package backup

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/salvage"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// salvageFlags are the flags of `almanac backup salvage`.
type salvageFlags struct {
	dirs              []string
	scratch           string
	dry, allowMissing bool
}

func newSalvageCommand(a *cli.App) *cobra.Command {
	var f salvageFlags
	cmd := &cobra.Command{
		Use:   "salvage TO --data-dir DIR",
		Short: "Build a backup from the data directories of a cluster that has lost its quorum",
		Long: `Build a backup from the data directories of stopped nodes. Use this command if a cluster has
permanently lost its quorum, and then load the backup into a new cluster with "almanac restore".
TO is the destination: a directory on this machine or an s3:// URL.

Pass the directory of every surviving node. The command works on copies and never changes the
directories, so you can repeat it.

If the directories hold only a minority of a range's replicas, the backup may lack the last
writes of that range. Ranges may then end at different times, so a transaction or a consumer's
ack can be partly missing. The command prints the time of each range's last change.`,
		Example: `almanac backup salvage /mnt/salvaged --data-dir /var/lib/almanac --dry-run
almanac backup salvage /mnt/salvaged --data-dir /mnt/node1 --data-dir /mnt/node4`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.checkPaths(args[0]); err != nil {
				return err
			}
			to, err := openLocation(cmd, a, args[0])
			if err != nil {
				return err
			}
			return f.run(cmd.Context(), a, to)
		},
	}
	cmd.Flags().StringArrayVar(&f.dirs, "data-dir", nil, "data directory of a stopped node. May be repeated")
	cmd.Flags().StringVar(&f.scratch, "scratch-dir", "",
		"existing directory for the temporary copies (default: the system's temporary directory)")
	cmd.Flags().BoolVar(&f.dry, "dry-run", false, "report what can be salvaged, without writing a backup")
	cmd.Flags().BoolVar(&f.allowMissing, "allow-missing", false,
		"write the backup even if the directories lack some keys or partitions")
	return cmd
}

// checkPaths expands the paths, and rejects any that would make the command write to its input.
func (f *salvageFlags) checkPaths(location string) (err error) {
	if len(f.dirs) == 0 {
		return cli.Usage(errors.New("--data-dir is missing"), "specify the data directory of each surviving node")
	}
	if f.scratch == "" {
		f.scratch = os.TempDir()
	}
	if f.scratch, err = userinput.Path(f.scratch); err != nil {
		return err
	}
	outputs := []string{f.scratch}
	if path, err := datadir.LocalPath(location); err == nil && !strings.HasPrefix(strings.ToLower(path), "s3:") {
		outputs = append(outputs, path)
	}
	for i, dir := range f.dirs {
		if strings.TrimSpace(dir) == "" {
			return cli.Usagef("--data-dir is empty")
		}
		if f.dirs[i], err = userinput.Path(dir); err != nil {
			return err
		}
		for _, output := range outputs {
			if isInside(output, f.dirs[i]) {
				return cli.Usage(fmt.Errorf("%s is inside the data directory %s, which must not change", output, dir),
					"specify a directory elsewhere")
			}
		}
	}
	return nil
}

// isInside reports whether a path, which need not exist, is the directory or lies below it.
func isInside(path, dir string) bool {
	outer, err := os.Stat(dir)
	if err == nil {
		path, err = filepath.Abs(path)
	}
	for ; err == nil && path != filepath.Dir(path); path = filepath.Dir(path) {
		if target, err := filepath.EvalSymlinks(path); err == nil {
			path = target
		}
		if info, err := os.Stat(path); err == nil && os.SameFile(info, outer) {
			return true
		}
	}
	return false
}

func (f *salvageFlags) run(ctx context.Context, a *cli.App, to *archive.Archive) error {
	fmt.Fprintln(a.Err, "copying the data directories, applying their logs and verifying their data")
	// These signals would otherwise end the process before it has deleted the copies. SIGPIPE must
	// not cancel the salvage, because a broken connection to S3 raises it too.
	ctx, stop := cli.UntilHangup(ctx)
	defer stop()
	brokenPipes := make(chan os.Signal, 1)
	signal.Notify(brokenPipes, syscall.SIGPIPE)
	defer signal.Stop(brokenPipes)
	return salvage.Directories(ctx, f.scratch, f.dirs, func(ctx context.Context, found *salvage.Salvage) error {
		if err := f.report(a, found); err != nil || f.dry {
			return err
		}
		return saveSalvaged(ctx, a, to, found)
	})
}

// report prints what was found. It fails if data is missing, unless the user allows that.
func (f *salvageFlags) report(a *cli.App, found *salvage.Salvage) error {
	var rows []*cli.Record
	for _, r := range found.Report.Ranges {
		last := "never"
		if r.Last != 0 {
			last = cli.ClockText(base.Timestamp(r.Last).Millis(), time.Local)
		}
		rows = append(rows, (&cli.Record{}).Num("range_id", int64(r.ID)).Named("range").Str("span", r.Span).
			Revision("last_revision", r.Last).As("last change", last).Str("directory", r.Directory))
	}
	if err := a.List(rows); err != nil {
		return err
	}
	warnSalvaged(a, &found.Report)
	if len(found.Report.Missing) > 0 && !f.allowMissing {
		return fault.New(fault.NotFound, "the data directories lack some keys or partitions").
			WithRemedy("add the directories of other nodes, or pass --allow-missing to salvage the rest")
	}
	return nil
}

func saveSalvaged(ctx context.Context, a *cli.App, to *archive.Archive, found *salvage.Salvage) error {
	now := time.Now()
	into, err := to.Begin(ctx, archive.Name(now, uint16(rand.Uint32())), now)
	if err != nil {
		return err
	}
	s := &backupRun{app: a, source: found, to: into, meter: cli.NewMeter(a), salvage: &found.Report}
	s.protected = found.AccessControl
	defer s.abortIfUnfinished(ctx)
	err = s.saveRanges(ctx, found.Snapshot())
	if s.meter.Clear(); err != nil {
		return err
	}
	s.warnOtherClusters()
	return a.Emit(a.Out, s.summary(), fmt.Sprintf("created the salvaged backup %s: %s; restore it into a new cluster",
		s.manifest.Name, cli.ByteCount(s.bytes)))
}

// warnSalvaged tells the user what a salvaged backup may lack.
func warnSalvaged(a *cli.App, report *archive.Salvage) {
	fmt.Fprintln(a.Err, "warning: salvaged data is not a consistent snapshot. It may lack the last writes of each "+
		"range, so a transaction or a consumer's ack can be partly missing")
	for _, kind := range []struct {
		text  string
		items []string
	}{
		{"skipped", report.Skipped},
		{"missing:", report.Missing},
		{"aborted, because its outcome is unknown:", report.Aborted},
		{"committed, but partly missing:", report.Incomplete},
	} {
		for _, item := range kind.items {
			fmt.Fprintf(a.Err, "warning: %s %s\n", kind.text, cli.Printable([]byte(item)))
		}
	}
}
