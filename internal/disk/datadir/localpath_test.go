package datadir

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestLocalPathAcceptsOrdinaryPaths(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, path := range []string{
		"", "data", "/var/lib/almanac", "night runs", "a#b%20c?d", "gr%C3%B6%C3%9Fe",
		"[x]*", "/mnt/c$/db", "a/~b", "./~b",
		"./keeper@localhost:/srv", "/srv/a:b", "backup-12:30", "2026-01-02T12:30:00Z/db", "keeper@localhost", "o'neill",
	} {
		if got, err := LocalPath(path); got != path || err != nil {
			t.Errorf("LocalPath(%q) = %q, %v", path, got, err)
		}
	}
}

func TestLocalPathExpandsHome(t *testing.T) {
	t.Chdir(t.TempDir())
	home := t.TempDir()
	t.Setenv("HOME", home)
	for path, want := range map[string]string{"~": home, "~/": home, "~/a b/c": filepath.Join(home, "a b/c")} {
		if got, err := LocalPath(path); got != want || err != nil {
			t.Errorf("LocalPath(%q) = %q, %v; want %q", path, got, err, want)
		}
	}
	t.Setenv("HOME", "")
	if got, err := LocalPath("~/a"); fault.KindOf(err) != fault.Invalid {
		t.Errorf("without a home directory: %q, %v", got, err)
	}
}

func TestLocalPathRejectsShellSyntaxAndRemoteLocations(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("HOME", t.TempDir())
	for cause, paths := range map[string][]string{
		"shell": {
			"$HOME/db", "$1/db", "${HOME}/db", "/data/$(POD_NAME)", "/mnt/`date`", "~keeper/db", "~/$USER",
			`%APPDATA%\db`,
			`"/var/db"`, "'/var/db'", "“/var/db”",
		},
		"remote": {
			"keeper@localhost:/srv", "keeper@localhost:srv", "localhost:/srv", "localhost:srv", "127.0.0.12:22/srv",
			"[::1]:/srv", "sftp://localhost/srv", "sftp:keeper@localhost:/srv", "b2:pail:db",
			`\\localhost\share`, `C:\db`,
		},
	} {
		for _, path := range paths {
			if got, err := LocalPath(path); fault.KindOf(err) != fault.Invalid ||
				!strings.Contains(err.Error(), cause) {
				t.Errorf("LocalPath(%q) = %q, %v; want an error that mentions %q", path, got, err, cause)
			}
		}
	}
}

// Earlier releases created such directories, and a node must still find its data there.
func TestLocalPathKeepsExistingPaths(t *testing.T) {
	t.Chdir(t.TempDir())
	for path, kept := range map[string]bool{
		"~/db": true, "$HOME/db": true, "node:1": true, "keeper@localhost:/srv": false,
	} {
		if err := os.MkdirAll(path, 0o700); err != nil {
			t.Fatal(err)
		}
		if got, err := LocalPath(path); (got == path) != kept || (err == nil) != kept {
			t.Errorf("LocalPath(%q) = %q, %v", path, got, err)
		}
	}
}
