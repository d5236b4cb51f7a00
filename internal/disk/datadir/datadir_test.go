package datadir

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

func mustOpen(t *testing.T, path string) *Dir {
	t.Helper()
	d, err := Open(path)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// refused checks that path cannot be opened. The error must have this kind and a remedy, and
// name the directory.
func refused(t *testing.T, path string, kind fault.Kind) {
	t.Helper()
	d, err := Open(path)
	if err == nil {
		d.Close()
		t.Fatalf("%s was opened", path)
	}
	f := fault.As(err)
	if f.Kind != kind || f.Remedy == "" || !strings.Contains(f.Error(), path) {
		t.Fatalf("kind %v, %q, remedy %q", f.Kind, f, f.Remedy)
	}
}

func TestCreateAndReopen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a", "b")
	d := mustOpen(t, path)
	if d.Path() != path || d.Log() != filepath.Join(path, "journal") || d.State() != filepath.Join(path, "state") {
		t.Fatal(d.Path(), d.Log(), d.State())
	}
	if err := os.MkdirAll(d.Log(), 0o750); err != nil {
		t.Fatal(err)
	}
	d.Close()
	mustOpen(t, path).Close()
}

func TestFinalizeRaisesTheFormatPermanently(t *testing.T) {
	path := t.TempDir()
	want := func(format uint64) {
		t.Helper()
		if b, err := os.ReadFile(filepath.Join(path, formatFile)); string(b) != formatText(format) {
			t.Errorf("FORMAT is %q, %v; want format %d", b, err, format)
		}
	}
	d := mustOpen(t, path)
	if d.Close(); d.Finalize(command.Level) == nil {
		t.Error("a closed directory was converted")
	}
	want(Format)
	for _, step := range []struct {
		level  uint32
		format uint64
	}{
		{0, Format}, {command.MinLevel, 15},
		{command.Level, FinalFormat}, {command.Level, FinalFormat}, {command.MinLevel, FinalFormat},
	} {
		d = mustOpen(t, path)
		if err := errors.Join(d.Upgrade(), d.Finalize(step.level), d.Upgrade(), d.Close()); err != nil {
			t.Fatal(err)
		}
		want(step.format)
		if d.Supports(command.MinLevel) != (step.format > Format) {
			t.Errorf("in format %d, the support for level %d is wrong", step.format, command.MinLevel)
		}
		if d.Supports(command.Level) != (step.format == FinalFormat) {
			t.Errorf("in format %d, the support for level %d is wrong", step.format, command.Level)
		}
	}
}

// TestOpenRejectsSecondProcess runs itself in a second process while the first holds the
// directory's lock.
func TestOpenRejectsSecondProcess(t *testing.T) {
	if path := os.Getenv("ALMANAC_TEST_DATADIR"); path != "" {
		refused(t, path, fault.Unavailable)
		return
	}
	path := t.TempDir()
	d := mustOpen(t, path)
	refused(t, path, fault.Unavailable) // a second time in this process
	cmd := exec.Command(os.Args[0], "-test.run=^TestOpenRejectsSecondProcess$")
	cmd.Env = append(os.Environ(), "ALMANAC_TEST_DATADIR="+path)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	d.Close()
	mustOpen(t, path).Close()
}

func TestOpenRejectsUnknownFormats(t *testing.T) {
	path := t.TempDir()
	mustOpen(t, path).Close()
	for text, kind := range map[string]fault.Kind{
		formatPrefix + "2\n":  fault.Unimplemented,
		formatPrefix + "99\n": fault.Unimplemented,
		formatPrefix + "one":  fault.Corrupt,
		"":                    fault.Corrupt,
		"1\n":                 fault.Corrupt,
	} {
		if err := os.WriteFile(filepath.Join(path, formatFile), []byte(text), 0o640); err != nil {
			t.Fatal(err)
		}
		refused(t, path, kind)
		if b, _ := os.ReadFile(filepath.Join(path, formatFile)); string(b) != text {
			t.Fatalf("FORMAT was rewritten to %q", b)
		}
	}
}

func TestOpenRejectsForeignDirectories(t *testing.T) {
	path := t.TempDir()
	if err := os.WriteFile(filepath.Join(path, "thesis.tex"), nil, 0o640); err != nil {
		t.Fatal(err)
	}
	refused(t, path, fault.Invalid)
	if entries, _ := os.ReadDir(path); len(entries) != 1 {
		t.Fatal("a foreign directory was written to")
	}
	refused(t, filepath.Join(path, "thesis.tex"), fault.Invalid)
	refused(t, filepath.Join(path, "thesis.tex", "below"), fault.Invalid)

	// The next start continues an interrupted first start.
	path = t.TempDir()
	for _, name := range []string{lockFile, formatFile + ".tmp"} {
		if err := os.WriteFile(filepath.Join(path, name), []byte("alm"), 0o640); err != nil {
			t.Fatal(err)
		}
	}
	mustOpen(t, path).Close()
	mustOpen(t, path).Close()
}
