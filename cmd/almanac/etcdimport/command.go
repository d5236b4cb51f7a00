// Package etcdimport implements the commands of "almanac etcd", which work through etcd's API: the
// import of keys and leases from etcd, and the repair of leases.
package etcdimport

import (
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewCommand returns the command "almanac etcd".
func NewCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "etcd", Short: "Migrate from etcd, and repair leases", Args: cobra.ArbitraryArgs, RunE: cli.Group,
		Example: "almanac etcd import --from etcd1:2379",
	}
	cmd.AddCommand(newImportCommand(a), newRepairCommand(a))
	return cmd
}

const importHelp = `Copy one revision of a running etcd into a keyspace. Stop the programs that write to etcd
first. --from names etcd, and --endpoints names the Almanac cluster, as in every other command.

The import writes only the keys that differ, so it can be run again after a failure. It asks
before it deletes keys that etcd does not have. Leases keep their IDs, and have their full time
to live when the import ends. Keys that exceed the cluster's limits are listed and skipped, and
the exit code is then 1.

The keys get new revisions. The import therefore ends by compacting the history of the whole
keyspace, even with --prefix. A client that resumes a watch at one of etcd's revisions then
learns that it must read the keys again.`

func newImportCommand(a *cli.App) *cobra.Command {
	var from sourceFlags
	var prefix string
	var yes bool
	cmd := &cobra.Command{
		Use: "import", Short: "Copy the keys and leases of a running etcd", Long: importHelp, Args: cli.CheckArgs,
		Example: `  almanac etcd import --from 10.0.0.5:2379
  almanac etcd import --from https://etcd1:2379 --from-cacert ca.crt --prefix /registry/`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("prefix") && prefix == "" {
				return cli.Usage(errors.New("--prefix must not be empty"), "omit it to import all keys")
			}
			source, err := from.open(cmd.Context(), a)
			if err != nil {
				return err
			}
			defer source.close()
			return a.With(cmd.Context(), func(c *client.Client) error {
				return runImport(cmd, a, c, source, prefix, yes)
			})
		},
	}
	from.register(cmd.Flags())
	cmd.Flags().StringVar(&prefix, "prefix", "", "import only the keys with this prefix, and their leases")
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	cli.YesFlag(cmd, &yes)
	return cmd
}

func runImport(cmd *cobra.Command, a *cli.App, c *client.Client, source *cluster, prefix string, yes bool) error {
	ctx, meter := cmd.Context(), cli.NewMeter(a)
	target, err := openTarget(ctx, c, a.Keyspace, prefix, source.timeout)
	if err != nil {
		return err
	}
	var printing sync.Mutex
	im := &importer{
		source: source, prefix: prefix, target: target,
		progress: func(keys uint64) {
			printing.Lock()
			defer printing.Unlock()
			meter.Show(keys, "keys compared")
		},
		warn: func(format string, args ...any) {
			printing.Lock()
			defer printing.Unlock()
			meter.Clear()
			fmt.Fprintf(a.Err, "warning: "+format+"\n", args...)
		},
	}
	err = im.prepare(ctx)
	if im.deletable = math.MaxInt; err == nil && !yes {
		var first []byte
		im.deletable, first, err = im.countSurplus(ctx)
		if meter.Clear(); err == nil && im.deletable > 0 {
			err = a.Confirm(false, true, fmt.Sprintf("deleting the keys that etcd does not have (%d, the first is %s)",
				im.deletable, cli.Printable(first)))
		}
	}
	if err != nil {
		return err
	}
	err = im.run(ctx)
	if meter.Clear(); err != nil {
		return cli.Partial(fmt.Errorf("the import stopped after it wrote %d keys and deleted %d: %w",
			im.written.Load(), im.deleted.Load(), err), "")
	}
	return report(a, im)
}

func report(a *cli.App, im *importer) error {
	written, deleted, skipped, leases := im.written.Load(), im.deleted.Load(), im.skipped.Load(), im.leases.count()
	r := new(cli.Record).Num("written", written).Num("deleted", deleted).Num("unchanged", im.unchanged).
		Num("skipped", skipped).Num("leases", int64(leases)).Revision("source_revision", uint64(im.revision))
	err := a.Emit(a.Out, r, fmt.Sprintf("imported etcd's revision %d: keys written: %d, deleted: %d, unchanged: %d; "+
		"leases: %d", im.revision, written, deleted, im.unchanged, leases))
	if err != nil || skipped == 0 {
		return err
	}
	return &client.Error{
		Reason: client.ReasonTooLarge, Message: fmt.Sprintf("keys that were too large to import: %d", skipped),
		Remedy: "raise --max-key or --max-etcd-request on the nodes, and run the import again",
	}
}
