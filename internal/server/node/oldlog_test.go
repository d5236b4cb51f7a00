package node

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/disk/journal"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
)

// downgrade gives a stopped node's directory the log store of format 8.
func downgrade(t *testing.T, dir string) {
	t.Helper()
	from, err := journal.Open(filepath.Join(dir, "journal"), journal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	to, err := pebbleengine.Open(filepath.Join(dir, "log"), pebbleengine.Options{WAL: true})
	if err != nil {
		t.Fatal(err)
	}
	format := filepath.Join(dir, "FORMAT")
	b := []byte("almanac data directory, format 8\n")
	if err := errors.Join(copyAll(from, to), to.Close(), from.Close(), os.RemoveAll(filepath.Join(dir, "journal")),
		os.WriteFile(format, b, 0o600)); err != nil {
		t.Fatal(err)
	}
}

// An old log store is converted once. Files left by an interrupted conversion are harmless, and
// corruption in the old store is detected.
func TestOldLogIsConverted(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	n := start(t, o)
	c := connect(t, n)
	for i := range 20 {
		put(t, c, fmt.Sprint(i), strings.Repeat("x", 100_000))
	}
	stop(n)
	downgrade(t, o.DataDir)
	if err := errors.Join(os.Mkdir(filepath.Join(o.DataDir, "journal.new"), 0o750),
		os.WriteFile(filepath.Join(o.DataDir, "journal.new", "000000001.log"), []byte("half"), 0o600)); err != nil {
		t.Fatal(err)
	}
	damaged := t.TempDir()
	if err := os.CopyFS(damaged, os.DirFS(o.DataDir)); err != nil {
		t.Fatal(err)
	}
	n = start(t, o)
	c = connect(t, n)
	for i := range 20 {
		wantValue(t, c, fmt.Sprint(i), strings.Repeat("x", 100_000))
	}
	put(t, c, "after", "1")
	stop(n) // a running node may be replacing FORMAT, through a temporary file
	names, err := filepath.Glob(filepath.Join(o.DataDir, "*"))
	// The first scrub may or may not have ended.
	names = slices.DeleteFunc(names, func(path string) bool { return filepath.Base(path) == "SCRUB" })
	if err != nil || len(names) != 6 {
		t.Errorf("the directory has %v, %v", names, err)
	}
	damage(t, damaged, "log/MANIFEST-*")
	o.DataDir = damaged
	if n, err := Start(o); err == nil {
		stop(n)
		t.Error("damage in the old log store was not noticed")
	}
}

// A start without the old log store, for example before its disk is mounted, must not prevent the
// conversion at a later start.
func TestOldLogSurvivesStartWithoutIt(t *testing.T) {
	t.Parallel()
	for name, meanwhile := range map[string]func(t *testing.T, o Options){
		"absent": func(t *testing.T, o Options) { wantNoStart(t, o) },
		"empty mount point": func(t *testing.T, o Options) {
			if err := os.Mkdir(filepath.Join(o.DataDir, "log"), 0o750); err != nil {
				t.Fatal(err)
			}
			wantNoStart(t, o)
			if err := os.Remove(filepath.Join(o.DataDir, "log")); err != nil {
				t.Fatal(err)
			}
		},
		"empty journal of the last release": func(t *testing.T, o Options) {
			j, err := journal.Open(filepath.Join(o.DataDir, "journal"), journal.Options{})
			if err != nil {
				t.Fatal(err)
			}
			format := []byte("almanac data directory, format 9\n")
			if err := errors.Join(j.Close(),
				os.WriteFile(filepath.Join(o.DataDir, "FORMAT"), format, 0o600)); err != nil {
				t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			o := testOptions(t.TempDir())
			n := start(t, o)
			put(t, connect(t, n), "k", "v")
			stop(n)
			downgrade(t, o.DataDir)
			log, away := filepath.Join(o.DataDir, "log"), filepath.Join(t.TempDir(), "log")
			if err := os.Rename(log, away); err != nil {
				t.Fatal(err)
			}
			meanwhile(t, o)
			if err := os.Rename(away, log); err != nil {
				t.Fatal(err)
			}
			wantValue(t, connect(t, start(t, o)), "k", "v")
		})
	}
}

// wantNoStart checks that a node reports the missing log store and leaves the format unchanged.
func wantNoStart(t *testing.T, o Options) {
	t.Helper()
	n, err := Start(o)
	if err == nil {
		stop(n)
	}
	if err == nil || !strings.Contains(err.Error(), filepath.Join(o.DataDir, "log")+" is missing") {
		t.Errorf("got %v, want an error that names the missing log store", err)
	}
	if format, err := os.ReadFile(filepath.Join(o.DataDir, "FORMAT")); !strings.HasSuffix(string(format), " 8\n") {
		t.Errorf("FORMAT is %q, %v", format, err)
	}
}
