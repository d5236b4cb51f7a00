package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// chooseBackup returns the named backup, or the most recent backup if name is empty. A name is
// required if the archive holds backups of several clusters. After a disaster, the most recent
// backup could be one of the new, empty cluster, and the user could restore it by accident.
func chooseBackup(ctx context.Context, from *archive.Archive, name string) (*archive.Manifest, error) {
	if name != "" && name != latest {
		return from.Read(ctx, strings.TrimSuffix(name, ".json")) // also accept the manifest's file name
	}
	name = ""
	entries, err := from.Entries(ctx)
	if err != nil {
		return nil, err
	}
	clusters := archive.Clusters(entries)
	if len(clusters) < 2 {
		if err := checkNotSalvaged(entries); err != nil {
			return nil, err
		}
		if len(entries) > 0 {
			name = entries[len(entries)-1].Name
		}
		return from.Read(ctx, name) // if name is still empty, Read fails with a "no backup" error
	}
	choices := make([]string, len(clusters))
	for _, e := range entries {
		if e.Err == nil {
			id := e.Manifest.Cluster
			choices[slices.Index(clusters, id)] = fmt.Sprintf("--backup %s (cluster %s)",
				e.Name, cli.Printable([]byte(id)))
		}
	}
	return nil, cli.Usage(fmt.Errorf("the location holds backups of %d clusters, so --backup is required",
		len(clusters)),
		"choose the latest backup of one cluster: "+strings.Join(choices,
			" or ")+"; `almanac backup list` shows all backups")
}

// checkNotSalvaged fails if the latest backup is salvaged and the location also has an ordinary
// one. The salvaged backup has the higher revision even if its data is older.
func checkNotSalvaged(entries []archive.Entry) error {
	last := len(entries) - 1
	if last < 0 || entries[last].Err != nil || entries[last].Manifest.Salvage == nil {
		return nil
	}
	for _, e := range slices.Backward(entries) {
		if e.Err == nil && e.Manifest.Salvage == nil {
			return cli.Usage(errors.New("the location holds salvaged and ordinary backups, so --backup is required"),
				fmt.Sprintf("choose --backup %s (salvaged) or --backup %s (ordinary); salvaged data from a lagging "+
					"node can be older than the ordinary backup", entries[last].Name, e.Name))
		}
	}
	return nil
}
