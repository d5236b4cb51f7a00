package archive

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// foreignFiles lie in the archive's folders, or resemble its files.
var foreignFiles = []string{
	"letter.txt", "drafts/book/chapter1.md", "drafts/notes.json", "chunks/fake/00001", "chunks/.new-york",
	"chunks/" + b1 + "/.DS_Store", "chunks/other/" + strings.Repeat("0", 64) + ".zst",
	"backups/package.json", "backups/._" + b1 + ".json", "backups/nested/" + b5 + ".json", "backups/zzz.json",
}

func TestArchiveIgnoresForeignFiles(t *testing.T) {
	for name, open := range map[string]func(*testing.T) *Archive{
		"directory": func(t *testing.T) *Archive { a, _ := opened(t); return a },
		"S3":        func(t *testing.T) *Archive { a, _ := inS3(t); return a },
	} {
		t.Run(name, func(t *testing.T) { checkForeignFilesAreIgnored(t, open(t)) })
	}
}

func checkForeignFilesAreIgnored(t *testing.T, a *Archive) {
	for _, name := range foreignFiles {
		must(t, a.files.write(t.Context(), name, []byte("{}\n")))
	}
	now := time.Now()
	if done, err := a.Prune(t.Context(), now, now.Add(8*day)); fault.KindOf(err) != fault.NotFound || done.Bytes != 0 {
		t.Errorf("Prune without backups = %+v, %v", done, err)
	}
	saved(t, a, b1, now.Add(-50*day), "abc")
	saved(t, a, b2, now, "xyz")
	if names, err := a.List(t.Context()); err != nil || !slices.Equal(names, []string{b1, b2}) {
		t.Errorf("List = %q, %v", names, err)
	}
	done, err := a.Prune(t.Context(), now.Add(-day), now.Add(8*day))
	if err != nil || !slices.Equal(done.Backups, []string{b1}) || done.Bytes == 0 {
		t.Errorf("Prune = %+v, %v", done, err)
	}
	whole(t, a, "", "xyz")
	for _, name := range foreignFiles {
		if _, err := a.files.read(t.Context(), name); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestPruneDeletesLeftoversOfInterruptedBackups(t *testing.T) {
	a, path := opened(t)
	saved(t, a, b1, time.Now(), "a")
	leftovers := []string{
		"chunks/.new-123", "drafts/" + b2 + ".json", "chunks/" + b2 + "/" + strings.Repeat("0", 64) + ".zst",
	}
	for _, name := range leftovers {
		must(t, a.files.write(t.Context(), name, []byte("partial")))
	}
	aged(t, path, 8*day)
	_, err := a.Prune(t.Context(), time.Now(), time.Now())
	must(t, err)
	for _, name := range append(leftovers, "chunks/"+b2) {
		if _, err := os.Stat(filepath.Join(path, name)); err == nil {
			t.Errorf("%s remains", name)
		}
	}
}

func TestPruneFollowsSymbolicLinks(t *testing.T) {
	for _, name := range []string{"backups", "backups/" + b2 + ".json", "chunks", "chunks/" + b1} {
		t.Run(name, func(t *testing.T) {
			a, path := opened(t)
			now := time.Now()
			saved(t, a, b1, now.Add(-50*day), "abc")
			saved(t, a, b2, now, "abx")
			target := filepath.Join(t.TempDir(), "moved")
			must(t, os.Rename(filepath.Join(path, name), target))
			must(t, os.Symlink(target, filepath.Join(path, name)))
			if done, err := a.Prune(t.Context(), now.Add(-day), now.Add(8*day)); err != nil || done.Bytes == 0 {
				t.Errorf("Prune = %+v, %v", done, err)
			}
			whole(t, a, b2, "abx")
		})
	}
}

func TestPruneKeepsChunksWhenManifestsAreUnreachable(t *testing.T) {
	a, path := opened(t)
	saved(t, a, b1, time.Now(), "abc")
	must(t, os.Rename(filepath.Join(path, "backups"), filepath.Join(path, "unmounted")))
	_, err := a.Prune(t.Context(), time.Now(), time.Now().Add(8*day))
	if left := chunkFiles(t, path); fault.KindOf(err) != fault.NotFound || len(left) != 3 {
		t.Errorf("Prune returned %v and left %q", err, left)
	}
}

func TestPruneKeepsChunksOfRenamedManifest(t *testing.T) {
	a, path := opened(t)
	now := time.Now()
	saved(t, a, b1, now.Add(-50*day), "abc")
	saved(t, a, b2, now, "xyz")
	must(t, os.Rename(filepath.Join(path, "backups", b1+".json"), filepath.Join(path, "backups", "0-pinned.json")))
	_, err := a.Prune(t.Context(), now.Add(-day), now.Add(8*day))
	must(t, err)
	whole(t, a, "0-pinned", "abc")
}

func TestOpenRejectsRemoteAndUnexpandedLocations(t *testing.T) {
	t.Chdir(t.TempDir())
	places := []string{" ", "keeper@localhost:/srv", "b2:pail:db", `\\localhost\share`, "$HOME/db", "~keeper"}
	for _, place := range places {
		if _, err := Open(place); fault.KindOf(err) != fault.Invalid {
			t.Errorf("Open(%q) = %v", place, err)
		}
	}
}
