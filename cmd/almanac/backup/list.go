package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

func newListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list FROM",
		Short: "List the backups at a location, oldest first",
		Long: `List the backups at a location, oldest first. FROM is a directory on this machine or an s3://
URL.`,
		Example: "almanac backup list /mnt/backups",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			n, err := listBackups(cmd.Context(), a, args[0], func(*archive.Archive, string) error { return nil })
			if err == nil && n == 0 && !a.JSON() {
				fmt.Fprintf(a.Err, "there is no backup in %s\n", args[0])
			}
			return err
		},
	}
}

func newVerifyCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "verify FROM",
		Short: "Check the backups at a location for missing or corrupt data",
		Long: `Check the backups at a location for missing or corrupt data. FROM is a directory on this machine
or an s3:// URL. The command reads all data of every backup. It lists the intact backups, and
reports an error for each backup that is not intact.`,
		Example: "almanac backup verify /mnt/backups",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			meter, bytes := cli.NewMeter(a), uint64(0)
			read := make(map[string]error) // caches the result of reading each chunk, because backups share chunks
			intact, err := listBackups(cmd.Context(), a, args[0], func(from *archive.Archive, name string) error {
				defer meter.Clear()
				m, err := from.Read(cmd.Context(), name)
				if err != nil {
					return err
				}
				for c := range m.Chunks() {
					err, known := read[c.Backup+c.Sum]
					if !known {
						_, err = from.Get(cmd.Context(), c)
						read[c.Backup+c.Sum] = err
						bytes += uint64(c.Bytes)
						meter.Show(bytes>>20, "MiB read")
					}
					if err != nil {
						return err
					}
				}
				return nil
			})
			if err == nil && intact == 0 {
				err = fault.New(fault.NotFound, "there is no backup in %s",
					args[0]).WithRemedy("create one: almanac backup create %s", fault.ShellQuote(args[0]))
			}
			return err
		},
	}
}

// listBackups prints the backups in a location, and returns how many it printed. It skips each
// backup for which the callback `check` fails. The returned error describes those failures.
func listBackups(
	ctx context.Context, a *cli.App, place string, check func(*archive.Archive, string) error,
) (int, error) {
	from, err := archive.Open(place)
	if err != nil {
		return 0, err
	}
	entries, err := from.Entries(ctx)
	if err != nil {
		return 0, err
	}
	var good []*cli.Record
	var bad []error
	for _, e := range entries {
		err := e.Err
		if err == nil {
			err = check(from, e.Name)
		}
		if ctx.Err() != nil {
			return 0, ctx.Err()
		}
		if err != nil {
			bad = append(bad, fmt.Errorf("backup %s: %w", e.Name, err))
			continue
		}
		good = append(good, record(e))
	}
	return len(good), errors.Join(a.List(good), errors.Join(bad...))
}

func record(e archive.Entry) *cli.Record {
	m, keyspaces, topics := e.Manifest, 0, 0
	for _, o := range m.Owners {
		if o.Topic == "" {
			keyspaces++
		} else {
			topics++
		}
	}
	r := (&cli.Record{}).Str("backup", e.Name).Revision("revision", m.Revision)
	r.Num("keyspaces", int64(keyspaces)).Num("topics", int64(topics))
	r.Num("bytes", int64(e.Bytes)).As("size", cli.ByteCount(e.Bytes)).Str("cluster", m.Cluster)

	var omitted []string
	for _, o := range m.Omitted {
		omitted = append(omitted, o.Keyspace+o.Topic)
	}
	slices.Sort(omitted)
	omitted = slices.Compact(omitted) // --exclude omits both the keyspace and the topic of a name
	text := cmp.Or(cli.Printable([]byte(strings.Join(omitted, ", "))), "none")
	if !m.OmissionsKnown() {
		text = "unknown"
	}
	return r.Column("omitted", text, (&cli.Record{}).Texts("omitted", omitted, "").Flag("complete", m.Complete))
}
