package datadir

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func open(t *testing.T, path string) *Dir {
	t.Helper()
	d, err := Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { d.Close() })
	return d
}

func TestIdentity(t *testing.T) {
	d := open(t, filepath.Join(t.TempDir(), "data"))
	if rec, ok, err := d.Identity(); ok || err != nil {
		t.Fatalf("a new directory has an identity: %q %v", rec, err)
	}
	for _, rec := range []string{`{"node":1}`, `{"node":1,"known":[]}`} {
		if err := d.SaveIdentity([]byte(rec)); err != nil {
			t.Fatal(err)
		}
		if got, ok, err := d.Identity(); !ok || err != nil || string(got) != rec {
			t.Errorf("%q %v %v", got, ok, err)
		}
	}
	path := filepath.Join(d.Path(), "IDENTITY")
	sound, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for i := range sound[:len(sound)-1] {
		damaged := []byte(string(sound))
		damaged[i] ^= 0x04
		if err := os.WriteFile(path, damaged, 0o600); err != nil {
			t.Fatal(err)
		}
		if got, ok, err := d.Identity(); ok || fault.KindOf(err) != fault.Corrupt {
			// The other case of a hexadecimal digit means the same number.
			if string(got) != `{"node":1,"known":[]}` {
				t.Errorf("byte %d: %q %v", i, got, err)
			}
		}
	}
}

// fill puts a file into both stores.
func fill(t *testing.T, d *Dir, text string) {
	t.Helper()
	for _, store := range []string{d.Log(), d.State()} {
		if err := os.MkdirAll(store, 0o750); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(store, "file"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func setAside(t *testing.T, d *Dir) []string {
	t.Helper()
	aside, err := d.Quarantine(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return aside
}

func TestQuarantine(t *testing.T) {
	d := open(t, filepath.Join(t.TempDir(), "data"))
	fill(t, d, "first")
	if aside := setAside(t, d); aside != nil {
		t.Errorf("nothing is damaged, and set aside is %v", aside)
	}
	for _, reason := range []string{"file 7 is damaged", "and another"} {
		if err := d.MarkCorrupt(reason, time.Now()); err != nil {
			t.Fatal(err)
		}
	}
	if m, err := d.Corruption(); m == nil || m.Reason != "file 7 is damaged" {
		t.Errorf("%+v %v", m, err)
	}
	// Quarantine is interrupted after the first rename and called again.
	mark, _, _ := strings.Cut(read(t, filepath.Join(d.Path(), "DAMAGED")), "\n")
	if err := os.Rename(d.Log(), d.Log()+".damaged-"+mark); err != nil {
		t.Fatal(err)
	}
	first := setAside(t, d)
	if len(first) != 1 || exists(d.Log()) || exists(d.State()) {
		t.Errorf("set aside: %v", first)
	}
	if m, _ := d.Corruption(); m == nil {
		t.Error("a crash now would leave stores that nobody made")
	}
	if err := d.ClearCorruption(); err != nil {
		t.Fatal(err)
	}
	if m, _ := d.Corruption(); m != nil {
		t.Error("still marked")
	}
	// The first ones stay: they may hold the only copy of something.
	fill(t, d, "second")
	if err := d.MarkCorrupt("again", time.Now().Add(time.Second)); err != nil {
		t.Fatal(err)
	}
	if second := setAside(t, d); len(second) != 2 || !exists(first[0]) {
		t.Errorf("set aside: %v, then %v", first, second)
	}
}

// An operator who suspects corruption can create the marker file manually.
func TestQuarantineAcceptsHandWrittenMarker(t *testing.T) {
	for _, text := range []string{"", "I do not trust it\n"} {
		d := open(t, filepath.Join(t.TempDir(), "data"))
		fill(t, d, "x")
		if err := os.WriteFile(filepath.Join(d.Path(), "DAMAGED"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if m, err := d.Corruption(); m == nil || m.Reason != strings.TrimSpace(text) {
			t.Errorf("%+v %v", m, err)
		}
		if aside := setAside(t, d); len(aside) != 2 {
			t.Errorf("set aside: %v", aside)
		}
	}
}

func read(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}
