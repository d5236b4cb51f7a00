package datadir

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// outdated makes a directory of the first format, whose stores and identity say "old".
func outdated(t *testing.T) string {
	t.Helper()
	path := t.TempDir()
	d := &Dir{path: path}
	fill(t, d, "old")
	if err := os.Rename(d.Log(), d.OldLog()); err != nil {
		t.Fatal(err)
	}
	manifest := d.writeFile("log/MANIFEST-000001", "old")
	if err := errors.Join(manifest, d.SaveIdentity([]byte("old")),
		d.writeFile(formatFile, formatText(FirstFormat))); err != nil {
		t.Fatal(err)
	}
	return path
}

// isWhole checks that the stores and the identity of a directory say the same.
func isWhole(t *testing.T, path, want string, format uint64) {
	t.Helper()
	log := "journal/file"
	if !exists(filepath.Join(path, "journal")) {
		log = "log/file"
	}
	for _, file := range []string{log, "state/file"} {
		if got := read(t, filepath.Join(path, file)); got != want {
			t.Errorf("%s of %s is %q, want %q", file, path, got, want)
		}
	}
	if id, ok, err := (&Dir{path: path}).Identity(); string(id) != want || !ok || err != nil {
		t.Errorf("the identity in %s is %q %v, want %q", path, id, err, want)
	}
	if got := read(t, filepath.Join(path, formatFile)); got != formatText(format) {
		t.Errorf("the format of %s is %q", path, got)
	}
}

func writeNew(t *testing.T) func(*Dir) error {
	return func(to *Dir) error {
		fill(t, to, "new")
		return errors.Join(to.SaveInstance(7), to.SaveIdentity([]byte("new")))
	}
}

func TestConvert(t *testing.T) {
	path := outdated(t)
	d := open(t, path)
	full := errors.New("the disk is full")
	if err := d.Convert(func(to *Dir) error { fill(t, to, "half"); return full }); !errors.Is(err, full) {
		t.Fatal(err)
	}
	isWhole(t, path, "old", FirstFormat)
	d.Close()
	if d = open(t, path); !d.Outdated() {
		t.Fatal("the directory should still be outdated")
	}
	if err := d.Convert(writeNew(t)); err != nil || d.Outdated() {
		t.Fatal(err)
	}
	isWhole(t, path, "new", Format)
	isWhole(t, d.Former(), "old", FirstFormat)
}

// A crash may come between any two steps once the new directory is complete.
func TestConvertResumesAfterCrash(t *testing.T) {
	move := func(from, to string) func(path string) error {
		return func(path string) error { return os.Rename(filepath.Join(path, from), filepath.Join(path, to)) }
	}
	steps := []func(path string) error{
		func(path string) error { return os.Mkdir(filepath.Join(path, "format-1"), 0o750) },
		func(path string) error {
			return (&Dir{path: filepath.Join(path, "format-1")}).writeFile(formatFile, formatText(FirstFormat))
		},
		func(path string) error { return (&Dir{path: path}).writeFormat() },
		move(identityFile, "format-1/IDENTITY"), move("converted/IDENTITY", identityFile),
		move("converted/INSTANCE", instanceFile),
		move("log", "format-1/log"), move("converted/journal", "journal"),
		move("state", "format-1/state"), move("converted/state", "state"),
		func(path string) error { return os.RemoveAll(filepath.Join(path, "converted")) },
	}
	for done := range len(steps) + 1 {
		path := outdated(t)
		next := open(t, filepath.Join(t.TempDir(), "next"))
		if err := errors.Join(writeNew(t)(next), next.Close(),
			os.Rename(next.Path(), filepath.Join(path, "converted"))); err != nil {
			t.Fatal(err)
		}
		for _, step := range steps[:done] {
			if err := step(path); err != nil {
				t.Fatal(err)
			}
		}
		d := open(t, path)
		if d.Outdated() || exists(filepath.Join(path, "converted")) {
			t.Errorf("after %d steps the next start does not finish the conversion", done)
		}
		isWhole(t, path, "new", Format)
		isWhole(t, d.Former(), "old", FirstFormat)
	}
}

// ReplaceLog deletes the files of the old log store, and nothing else in its directory.
func TestReplaceLog(t *testing.T) {
	path := outdated(t)
	if err := (&Dir{path: path}).writeFile(formatFile, formatText(lastPebbleLogFormat)); err != nil {
		t.Fatal(err)
	}
	d := open(t, path)
	if d.Outdated() || !d.HasOldLog() {
		t.Fatal("the directory should have an old log")
	}
	isWhole(t, path, "old", lastPebbleLogFormat)
	from := filepath.Join(path, "copy")
	if err := errors.Join(os.Mkdir(from, 0o750), d.writeFile("copy/file", "old"), d.ReplaceLog(from)); err != nil {
		t.Fatal(err)
	}
	if d.HasOldLog() || !exists(filepath.Join(d.OldLog(), "file")) {
		t.Error("the old log store should be gone, and the other file in its directory should remain")
	}
	isWhole(t, path, "old", Format)
}

func TestConvertRejectsMissingLogStore(t *testing.T) {
	path := outdated(t)
	d := open(t, path)
	away := filepath.Join(t.TempDir(), "log")
	if err := os.Rename(d.OldLog(), away); err != nil {
		t.Fatal(err)
	}
	if err := d.Convert(writeNew(t)); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("got %v, want a corruption error", err)
	}
	if err := os.Rename(away, d.OldLog()); err != nil {
		t.Fatal(err)
	}
	isWhole(t, path, "old", FirstFormat)
}

// An operator's directories survive a start and a repair, even if earlier formats used their names.
func TestDirKeepsForeignDirectories(t *testing.T) {
	path := t.TempDir()
	d := open(t, path)
	fill(t, d, "data")
	names := []string{"log", convertedDir, convertingDir}
	for _, name := range names {
		if err := errors.Join(os.Mkdir(filepath.Join(path, name), 0o750),
			d.writeFile(name+"/audit.json", "kept")); err != nil {
			t.Fatal(err)
		}
	}
	d.Close()
	d = open(t, path)
	if err := errors.Join(d.Upgrade(), d.MarkCorrupt("a file is corrupt", time.Now())); err != nil {
		t.Fatal(err)
	}
	setAside(t, d)
	for _, name := range names {
		if !exists(filepath.Join(path, name, "audit.json")) {
			t.Errorf("%s/audit.json is gone", name)
		}
	}
}
