package datadir

import (
	"path/filepath"
	"slices"
	"testing"
)

// A new directory is durable only after its parent has been synced.
func TestEachNewDirectoryIsSynced(t *testing.T) {
	top := t.TempDir()
	// the second time it is there
	for _, want := range [][]string{{top, filepath.Join(top, "a"), filepath.Join(top, "a", "b")}, nil} {
		var synced []string
		err := MakeDir(filepath.Join(top, "a", "b", "c"), 0o700, func(dir string) error {
			synced = append(synced, dir)
			return SyncDir(dir)
		})
		if err != nil || !slices.Equal(synced, want) {
			t.Errorf("synced %v, want %v: %v", synced, want, err)
		}
	}
}
