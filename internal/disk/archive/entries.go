package archive

import (
	"cmp"
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Entry summarizes a backup.
type Entry struct {
	Name     string
	Manifest *Manifest // omits the list of ranges, which can be large; nil if Err is set
	Bytes    uint64    // the size of the backup's records
	Err      error     // set if the manifest is corrupt or has a newer format

	revision uint64 // Entries sorts the backups by this value
}

// Before reports whether the backup's snapshot was taken before t. If the manifest is unreadable,
// the time in the backup's name decides.
func (e *Entry) Before(t time.Time) bool {
	if e.Err != nil {
		return e.Name < Name(t, 0)
	}
	return e.Manifest.Time().Before(t)
}

// maxManifestReads is the maximum number of manifests that are read concurrently.
const maxManifestReads = 8

// Entries returns all backups, oldest first. It sorts them by revision. A backup's name contains a
// time too, but that time comes from the client's clock and may be wrong.
//
// If a backup's manifest is unreadable, its revision is unknown. To avoid making such a backup look
// old, Entries places it after all backups whose names sort before its name.
func (a *Archive) Entries(ctx context.Context) ([]Entry, error) {
	names, err := a.List(ctx)
	if err != nil {
		return nil, err
	}
	entries, err := a.readEntries(ctx, names)
	if err != nil || len(entries) > 0 || len(names) == 0 {
		return entries, err
	}
	// A concurrent prune has deleted all listed backups, so a later one exists.
	current, err := a.List(ctx)
	if err != nil || slices.Equal(current, names) {
		return nil, err
	}
	return a.Entries(ctx)
}

// readEntries returns the entries of those named backups that still exist, oldest first.
func (a *Archive) readEntries(ctx context.Context, names []string) ([]Entry, error) {
	entries := make([]Entry, len(names))
	readers, ctx := errgroup.WithContext(ctx)
	readers.SetLimit(maxManifestReads)
	for i, name := range names {
		readers.Go(func() error {
			m, err := a.Read(ctx, name)
			switch fault.KindOf(err) {
			case 0:
				entries[i] = Summarize(name, m)
			case fault.Corrupt, fault.Unimplemented:
				entries[i] = Entry{Name: name, Err: err}
			case fault.NotFound: // A concurrent prune has deleted it.
			default:
				return err
			}
			return nil
		})
	}
	if err := readers.Wait(); err != nil {
		return nil, err
	}
	entries = slices.DeleteFunc(entries, func(e Entry) bool { return e.Name == "" })
	highest := uint64(0)
	for i := range entries {
		if highest = max(highest, entries[i].revision); entries[i].Err != nil {
			entries[i].revision = highest
		}
	}
	slices.SortStableFunc(entries, func(x, y Entry) int { return cmp.Compare(x.revision, y.revision) })
	return entries, nil
}

// Summarize returns the entry of a backup. It removes the ranges from the manifest.
func Summarize(name string, m *Manifest) Entry {
	e := Entry{Name: name, Manifest: m, revision: m.Revision}
	for c := range m.Chunks() {
		e.Bytes += uint64(c.Bytes)
	}
	m.Ranges = nil
	return e
}

// Clusters returns the distinct IDs of the clusters that the backups were taken from.
func Clusters(entries []Entry) (ids []string) {
	for _, e := range entries {
		if e.Err == nil && !slices.Contains(ids, e.Manifest.Cluster) {
			ids = append(ids, e.Manifest.Cluster)
		}
	}
	return ids
}
