package certs

import (
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// at returns a directory with a CA and the certificate of a node that were made at a time.
func at(t *testing.T, when time.Time) Dir {
	t.Helper()
	d := Dir{Path: t.TempDir(), Now: func() time.Time { return when }}
	if err := errors.Join(d.NewAuthority(), d.NewNode(d.Path, "db.example", "10.0.0.1")); err != nil {
		t.Fatal(err)
	}
	return d
}

// move copies files from one directory to another.
func move(t *testing.T, from, to Dir, names ...string) {
	t.Helper()
	for _, name := range names {
		b, err := os.ReadFile(filepath.Join(from.Path, name))
		if err == nil {
			err = os.WriteFile(filepath.Join(to.Path, name), b, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

var now = time.Date(2026, 12, 21, 12, 0, 0, 0, time.UTC)

func TestCertificateIsValidForItsPeriodAndHosts(t *testing.T) {
	d := at(t, now)
	for _, x := range []struct {
		after time.Duration
		ok    bool
	}{
		{-2 * time.Hour, false}, {-30 * time.Minute, true}, {0, true}, {700 * 24 * time.Hour, true},
		{800 * 24 * time.Hour, false},
	} {
		set, err := Dir{Path: d.Path, Now: func() time.Time { return now.Add(x.after) }}.Load()
		if (err == nil) != x.ok {
			t.Errorf("after %v: %v", x.after, err)
		}
		if err == nil && (!set.Is(Node, []string{"db.example", "10.0.0.1"}) ||
			set.Is(Node, []string{"other.example"}) || set.Is("ada", nil)) {
			t.Error("it proves something else")
		}
	}
	for name, mode := range map[string]os.FileMode{authorityKeyFile: 0o600, pairKeyFile: 0o600, pairFile: 0o644} {
		if f, err := os.Stat(filepath.Join(d.Path, name)); err != nil || f.Mode() != mode {
			t.Errorf("%s: %v, %v", name, f.Mode(), err)
		}
	}
}

func TestLoadRejectsMismatchedFiles(t *testing.T) {
	other := at(t, now)
	for what, x := range map[string]struct {
		spoil func(Dir) error
		says  string
	}{
		"a key without its certificate": {func(d Dir) error {
			return os.Remove(filepath.Join(d.Path, pairFile))
		}, pairFile},
		"a certificate without its key": {func(d Dir) error {
			return os.Remove(filepath.Join(d.Path, pairKeyFile))
		}, pairKeyFile},
		"no CA": {func(d Dir) error {
			return os.Remove(filepath.Join(d.Path, authorityFile))
		}, authorityFile},
		"another key": {func(d Dir) error { move(t, other, d, pairKeyFile); return nil },
			"are not a matching certificate and key"},
		"one of another CA": {func(d Dir) error {
			move(t, other, d, pairFile, pairKeyFile)
			return nil
		}, "was not issued by any CA"},
		"garbage": {func(d Dir) error {
			return os.WriteFile(filepath.Join(d.Path, authorityFile), []byte("x"), 0o600)
		}, "contains no certificate"},
	} {
		d := at(t, now)
		if err := x.spoil(d); err != nil {
			t.Fatal(err)
		}
		_, err := d.Load()
		if f := fault.As(err); f == nil || f.Kind != fault.Invalid || !strings.Contains(f.Error(), x.says) ||
			f.Remedy == "" {
			t.Errorf("%s: %v", what, err)
		}
	}
}

func TestCARejectsInvalidRequests(t *testing.T) {
	d, other := at(t, now), at(t, now)
	if err := d.NewAuthority(); fault.KindOf(err) != fault.AlreadyExists {
		t.Errorf("a second CA in its place: %v", err)
	}
	for _, name := range []string{"", Node, "a/b", "..", strings.Repeat("x", 65)} {
		if err := d.NewUser(t.TempDir(), name); fault.KindOf(err) != fault.Invalid {
			t.Errorf("user %q: %v", name, err)
		}
	}
	move(t, other, d, authorityKeyFile)
	if err := d.NewUser(t.TempDir(), "ada"); fault.KindOf(err) != fault.Invalid {
		t.Errorf("the key of another CA: %v", err)
	}
}

// A machine with a wrong clock does not issue a certificate that would be invalid everywhere, and
// keeps its existing one.
func TestWrongClockIsReported(t *testing.T) {
	for what, off := range map[string]time.Duration{"behind": -48 * time.Hour, "ahead": 11 * 365 * 24 * time.Hour} {
		d := at(t, now)
		before, err := d.read(pairFile)
		if err != nil {
			t.Fatal(err)
		}
		d.Now = func() time.Time { return now.Add(off) }
		if f := fault.As(d.EnsureNode("db.example")); f == nil || f.Kind != fault.Invalid ||
			!strings.Contains(f.Remedy, "clock") {
			t.Errorf("%s: %v", what, f)
		}
		if after, err := d.read(pairFile); err != nil || string(after) != string(before) {
			t.Errorf("%s: the certificate was replaced, %v", what, err)
		}
	}
}

// A node renews its certificate before it expires and whenever else it must, but not repeatedly.
func TestKeepNodeRenewsOnlyWhenNeeded(t *testing.T) {
	d, other := at(t, now), at(t, now)
	clock := now
	d.Now = func() time.Time { return clock }
	for _, x := range []struct {
		what   string
		change func()
		hosts  []string
		fresh  bool
	}{
		{"nothing new", func() {}, []string{"db.example"}, false},
		{"another host", func() {}, []string{"new.example"}, true},
		{"it ends in 70 days", func() { clock = now.AddDate(2, 0, -70) }, []string{"new.example"}, false},
		{"it ends in 50 days", func() { clock = now.AddDate(2, 0, -50) }, []string{"new.example"}, true},
		{"the CA ends in 50 days", func() { clock = now.AddDate(10, 0, -50) }, []string{"new.example"}, true},
		{"the CA still ends in 50 days", func() {}, []string{"new.example"}, false},
		{"another CA", func() {
			clock = now
			move(t, other, d, authorityFile, authorityKeyFile)
		}, []string{"new.example"}, true},
		{"the pair is gone", func() { _ = os.Remove(filepath.Join(d.Path, pairFile)) }, []string{"new.example"}, true},
	} {
		x.change()
		before, _ := os.ReadFile(filepath.Join(d.Path, pairFile))
		if err := d.EnsureNode(x.hosts...); err != nil {
			t.Fatalf("%s: %v", x.what, err)
		}
		after, err := d.read(pairFile)
		if err != nil || (string(after) != string(before)) != x.fresh {
			t.Errorf("%s: a new certificate: %v, %v", x.what, !x.fresh, err)
		}
		if _, err := d.Load(); err != nil {
			t.Errorf("%s: %v", x.what, err)
		}
	}
}

// Made returns the true issue time of a backdated certificate, and NotBefore for certificates from
// other tools.
func TestMadeReturnsIssueTime(t *testing.T) {
	made := now.Add(123 * time.Millisecond)
	list, err := Read(filepath.Join(at(t, made).Path, pairFile))
	if err != nil {
		t.Fatal(err)
	}
	if got := IssuedAt(list[0]); !got.Equal(made) {
		t.Errorf("made %v, and says %v", made, got)
	}
	list[0].SerialNumber = big.NewInt(1)
	if got := IssuedAt(list[0]); !got.Equal(now.Add(-backdate)) {
		t.Errorf("one of another tool says %v", got)
	}
}
