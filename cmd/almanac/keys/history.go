package keys

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newHistoryCommand(a *cli.App) *cobra.Command {
	limit := 20
	cmd := &cobra.Command{
		Use:   "history KEY",
		Short: "List the versions of a key, newest first",
		Long: `List the versions of a key, newest first. A deletion also counts as a version. Old versions are
kept for a limited time, which is a setting of the keyspace. To see that setting, run
"almanac keyspace describe".`,
		Example: "almanac kv history users/ada\nalmanac kv history users/ada --limit 0 -o json",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if limit < 0 {
				return cli.Usagef("--limit must not be negative")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				var records []*cli.Record
				for v, err := range c.WithKeyspace(a.Keyspace).History(cmd.Context(), []byte(args[0])) {
					if err != nil {
						return err
					}
					records = append(records, versionRecord(&v))
					if len(records) == limit {
						break
					}
				}
				if len(records) == 0 && a.StderrIsTerminal() {
					fmt.Fprintf(a.Err, "no versions of key %s were found\n", cli.Printable([]byte(args[0])))
				}
				return a.List(records)
			})
		},
	}
	cmd.Flags().IntVar(&limit, "limit", limit, "maximum number of versions to list; 0 means all")
	return cmd
}

func versionRecord(v *client.KeyVersion) *cli.Record {
	r := (&cli.Record{}).Num("written_ms", v.Written.UnixMilli()).
		As("written", cli.ClockText(v.Written.UnixMilli(), time.Local))
	r.Revision("mod_revision", v.ModRevision).Flag("deleted", v.Deleted)
	if v.Deleted {
		return r.Num("version", 0).Shown("-").Str("value", "").Shown("(deleted)")
	}
	return r.Num("version", v.Version).Bytes("value", v.Value)
}
