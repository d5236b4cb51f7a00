package keys

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newWatchCommand(a *cli.App) *cobra.Command {
	var prefix bool
	var count int
	var o client.WatchOptions
	cmd := &cobra.Command{
		Use:   "watch KEY [END]",
		Short: "Print the changes of keys as they commit",
		Long: `Print the puts and deletes of a key, a prefix, or the keys from KEY (inclusive) to END
(exclusive), until you interrupt the command. Each output line contains the revision, "put" or
"delete", the key and its new value, separated by tabs. With --prev, the previous value follows.

If a node fails, the command continues on another node. It prints each change once, in the order of
revisions.`,
		Example: "almanac kv watch users/ --prefix\nalmanac kv watch config --prev --count 1 -o json",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			span, _, err := spanOf(args, prefix)
			switch {
			case err != nil:
				return err
			case cmd.Flags().Changed("from") && o.FromRevision == 0:
				return cli.Usagef("--from must be greater than 0")
			case cmd.Flags().Changed("count") && count < 1:
				return cli.Usagef("--count must be at least 1")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				printed, started := 0, false
				o.Progress = func(revision uint64) {
					if !started && !a.JSON() { // with JSON output, stderr has only errors
						fmt.Fprintf(a.Err, "watching for changes after revision %d\n", revision)
					}
					started = true
				}
				for change, err := range c.WithKeyspace(a.Keyspace).Watch(cmd.Context(), span, o) {
					if err != nil && cmd.Context().Err() != nil && count == 0 {
						return nil // without --count, an interrupt is the normal way to stop
					}
					if err == nil {
						err = printChange(a, &change, o.Prev)
					}
					if printed++; err != nil || printed == count {
						return err
					}
				}
				return nil
			})
		},
	}
	flags := cmd.Flags()
	flags.BoolVar(&prefix, "prefix", false, "watch all keys that start with KEY")
	flags.Uint64Var(&o.FromRevision, "from", 0, "start with the changes of this revision (default: now)")
	flags.BoolVar(&o.Prev, "prev", false, "also print the value that each change replaced")
	flags.IntVar(&count, "count", 0, "exit after this many changes (default: no limit)")
	return cmd
}

func printChange(a *cli.App, c *client.KeyChange, withPrev bool) error {
	r, kind := kvRecord(&c.KeyValue, c.Deleted).Flag("deleted", c.Deleted), "put"
	if c.Deleted {
		kind = "delete"
	}
	line := fmt.Sprintf("%d\t%s\t%s\t%s", c.ModRevision, kind, cli.Printable(c.Key), cli.Printable(c.Value))
	if withPrev {
		line += "\t"
	}
	if c.Prev != nil {
		r.Bytes("prev_value", c.Prev.Value).Revision("prev_mod_revision", c.Prev.ModRevision)
		line += cli.Printable(c.Prev.Value)
	}
	return a.Emit(a.Out, r, line)
}
