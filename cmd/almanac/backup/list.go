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
			from, err := openLocation(cmd, a, args[0])
			if err != nil {
				return err
			}
			entries, err := from.Entries(cmd.Context())
			if err != nil {
				return err
			}
			if len(entries) == 0 && !a.JSON() {
				fmt.Fprintf(a.Err, "there is no backup in %s\n", args[0])
			}
			return printBackups(a, entries)
		},
	}
}

func newVerifyCommand(a *cli.App) *cobra.Command {
	var only string
	cmd := &cobra.Command{
		Use:   "verify FROM",
		Short: "Check the backups at a location for missing or corrupt data",
		Long: `Check the backups at a location for missing or corrupt data. FROM is a directory on this machine
or an s3:// URL. The command reads all data of every backup, or of the one that --backup selects.
It lists the intact backups, and reports an error for each backup that is not intact.`,
		Example: "almanac backup verify /mnt/backups\nalmanac backup verify /mnt/backups --backup latest",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("backup") && only == "" {
				return cli.Usagef("--backup needs the name of a backup, or %q", latest)
			}
			from, err := openLocation(cmd, a, args[0])
			if err != nil {
				return err
			}
			entries, err := selectBackups(cmd.Context(), from, only)
			if err != nil {
				return err
			}
			meter := cli.NewMeter(a)
			entries, err = from.Verify(cmd.Context(), entries, func(bytes uint64) { meter.Show(bytes>>20, "MiB read") })
			meter.Clear()
			if err != nil {
				return err
			}
			err = printBackups(a, skipPruned(a, entries))
			if len(entries) == 0 {
				err = fault.New(fault.NotFound, "there is no backup in %s",
					args[0]).WithRemedy("create one: almanac backup create %s", from.Arguments())
			}
			return err
		},
	}
	cmd.Flags().StringVar(&only, "backup", "", "check only the backup with this name, or \"latest\"")
	return cmd
}

// skipPruned removes the backups that were pruned during their verification, with a note. That is
// no failure, unless no other backup has been verified.
func skipPruned(a *cli.App, entries []archive.Entry) []archive.Entry {
	var remaining []archive.Entry
	for _, e := range entries {
		if !archive.IsPruned(e.Err) {
			remaining = append(remaining, e)
		}
	}
	if len(remaining) == 0 {
		return entries
	}
	for _, e := range entries {
		if archive.IsPruned(e.Err) {
			a.Note(e.Err.Error())
		}
	}
	return remaining
}

// latest selects the newest backup in the flag --backup.
const latest = "latest"

// selectBackups returns the named backup, or all backups if the name is empty.
func selectBackups(ctx context.Context, from *archive.Archive, name string) ([]archive.Entry, error) {
	if name == "" {
		return from.Entries(ctx)
	}
	if name == latest {
		entries, err := from.Entries(ctx)
		return entries[max(0, len(entries)-1):], err
	}
	name = strings.TrimSuffix(name, ".json") // also accept the manifest's file name
	m, err := from.Read(ctx, name)
	if err != nil {
		return nil, err
	}
	return []archive.Entry{archive.Summarize(name, m)}, nil
}

// printBackups prints the entries that have no error, and returns the errors of the others.
func printBackups(a *cli.App, entries []archive.Entry) error {
	var good []*cli.Record
	var bad []error
	for _, e := range entries {
		if e.Err != nil {
			bad = append(bad, fmt.Errorf("backup %s: %w", e.Name, e.Err))
			continue
		}
		good = append(good, record(e).Flag("scheduled", e.Manifest.Scheduled))
	}
	return errors.Join(a.List(good), errors.Join(bad...))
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
	r.Column("omitted", text, (&cli.Record{}).Texts("omitted", omitted, "").Flag("complete", m.Complete))
	if m.Salvage == nil || len(m.Salvage.Missing) == 0 {
		return r.Flag("salvaged", m.Salvage != nil)
	}
	return r.Column("salvaged", fmt.Sprintf("yes; missing spans: %d", len(m.Salvage.Missing)),
		(&cli.Record{}).Flag("salvaged", true).Texts("missing", m.Salvage.Missing, ""))
}
