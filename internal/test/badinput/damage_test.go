//go:build e2e

package badinput

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/faultfs"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const damageKeys = 300

func damageValue(i int) string { return fmt.Sprintf("value %d %s", i, strings.Repeat("x", 500)) }

// written returns a data directory in which both stores have sorted files, a manifest and a
// write-ahead log.
func written(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	for round := range 3 {
		n, err := node.Start(quick(dir))
		if err != nil {
			t.Fatal(err)
		}
		c := connect(t, client.Options{}, n.Address())
		for i := round; i < damageKeys; i += 3 {
			if _, err := c.KV.Put(t.Context(), fmt.Appendf(nil, "key%d", i), []byte(damageValue(i))); err != nil {
				t.Fatal(err)
			}
		}
		stop(n)
	}
	return dir
}

func copyDir(t *testing.T, from string) string {
	t.Helper()
	to := filepath.Join(t.TempDir(), "data")
	if err := faultfs.Image(to, from); err != nil {
		t.Fatal(err)
	}
	return to
}

// files lists the files of a data directory that match a pattern. The paths are relative to the
// directory.
func files(t *testing.T, dir, pattern string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil {
		t.Fatal(err)
	}
	for i := range list {
		list[i], _ = filepath.Rel(dir, list[i])
	}
	slices.Sort(list)
	return list
}

// judge starts a node on a data directory and reads everything. Either the node does not start,
// and its error names the directory, or every read fails with an error or returns the right
// answer. If whole is set, every read must succeed.
func judge(t *testing.T, dir string, whole bool) {
	t.Helper()
	n, err := node.Start(quick(dir))
	if err != nil {
		if whole {
			t.Errorf("the node does not start: %v", err)
		}
		wantNamed(t, dir, err)
		return
	}
	defer stop(n)
	c := connect(t, client.Options{RetryFor: -1}, n.Address())
	for i := range damageKeys {
		patience := 5 * time.Second
		if whole {
			patience = time.Minute
		}
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		kv, err := c.KV.Get(ctx, fmt.Appendf(nil, "key%d", i))
		cancel()
		switch {
		case err == nil && kv != nil && string(kv.Value) == damageValue(i):
		case err == nil:
			t.Errorf("key%d: read %.40v", i, kv)
			return
		case whole:
			t.Errorf("key%d: %v", i, err)
			return
		default:
			select {
			case failed := <-n.Failed():
				wantNamed(t, dir, failed)
				return
			default:
			}
			var e *client.Error
			if !errors.As(err, &e) || e.Reason == client.ReasonInternal {
				t.Errorf("key%d: refused with %v", i, err)
			}
			return // one refused read is enough
		}
	}
}

// wantNamed checks that an error names the damaged file.
func wantNamed(t *testing.T, dir string, err error) {
	t.Helper()
	text := err.Error()
	if !strings.Contains(text, dir) && !strings.Contains(text, "range ") && !strings.Contains(text, "node record") &&
		!strings.Contains(text, ".sst") && !strings.Contains(text, "replica") {
		t.Errorf("the error names no file, directory or range: %v", err)
	}
}

func TestCorruptFormatFile(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	n, err := node.Start(quick(dir))
	if err != nil {
		t.Fatal(err)
	}
	stop(n)
	sound, err := os.ReadFile(filepath.Join(dir, "FORMAT"))
	if err != nil {
		t.Fatal(err)
	}
	format := func(version string) string {
		return regexp.MustCompile(`\d+`).ReplaceAllString(string(sound), version)
	}
	for name, test := range map[string]struct {
		content string
		kind    fault.Kind
	}{
		"newer": {format(strconv.Itoa(datadir.FinalFormat + 1)), fault.Unimplemented},
		"older": {format("7"), fault.Unimplemented},
		// it asks for a conversion of what is no old data
		"first":   {format(strconv.Itoa(datadir.FirstFormat)), fault.Corrupt},
		"huge":    {format("99999999999999999999"), fault.Corrupt},
		"empty":   {"", fault.Corrupt},
		"cut":     {string(sound[:5]), fault.Corrupt},
		"garbage": {"\x00\xff\x00", fault.Corrupt},
	} {
		t.Run(name, func(t *testing.T) {
			if err := os.WriteFile(filepath.Join(dir, "FORMAT"), []byte(test.content), 0o600); err != nil {
				t.Fatal(err)
			}
			n, err := node.Start(quick(dir))
			if err == nil {
				stop(n)
			}
			var f *fault.Error
			if !errors.As(err, &f) || f.Kind != test.kind || f.Remedy == "" || !strings.Contains(f.Text, dir) {
				t.Errorf("error %v", err)
			}
		})
	}
	if err := os.WriteFile(filepath.Join(dir, "FORMAT"), sound, 0o600); err != nil {
		t.Fatal(err)
	}
	n, err = node.Start(quick(dir))
	if err != nil {
		t.Fatal(err)
	}
	stop(n)
}

// This test flips a byte in every file of both stores, truncates it, or removes it.
func TestCorruptStoreFiles(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	dir := written(t)
	r := rand.New(rand.NewPCG(7, 8))
	for _, pattern := range []string{
		"journal/*.log",
		"state/*.sst", "state/MANIFEST*", "state/OPTIONS*", "state/marker*",
	} {
		list := files(t, dir, pattern)
		if len(list) == 0 {
			if strings.HasSuffix(pattern, ".sst") {
				t.Errorf("no file matches %s", pattern)
			}
			continue
		}
		for _, how := range []string{"flip", "flip", "flip", "cut", "zero", "remove"} {
			name := list[r.IntN(len(list))]
			t.Run(name+" "+how, func(t *testing.T) {
				copied := copyDir(t, dir)
				path := filepath.Join(copied, name)
				b, err := os.ReadFile(path)
				if err != nil {
					t.Fatal(err)
				}
				if len(b) == 0 && how != "remove" {
					t.Skip("empty")
				}
				switch how {
				case "flip":
					at := r.IntN(len(b))
					b[at] ^= byte(1 << r.IntN(8))
					t.Logf("at %d of %d", at, len(b))
				case "cut":
					b = b[:r.IntN(len(b))]
				case "zero":
					at := r.IntN(len(b))
					clear(b[at:min(len(b), at+512)])
				}
				if how == "remove" {
					err = os.Remove(path)
				} else {
					err = os.WriteFile(path, b, 0o600)
				}
				if err != nil {
					t.Fatal(err)
				}
				judge(t, copied, false)
			})
		}
	}
}

// A torn write, which a power cut has interrupted, is a normal end of a log. All earlier writes
// must be recovered.
func TestTornLog(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	dir := written(t)
	var last string
	for _, f := range files(t, dir, "journal/*.log") {
		last = max(last, f) // the numbers have the same width
	}
	path := filepath.Join(dir, last)
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, tail := range []string{"", "\x00", strings.Repeat("\x00", 40_000), "\x01\x02\x03"} {
		t.Run(fmt.Sprintf("%d bytes follow", len(tail)), func(t *testing.T) {
			copied := copyDir(t, dir)
			if err := os.WriteFile(filepath.Join(copied, last), append(slices.Clone(b), tail...), 0o600); err != nil {
				t.Fatal(err)
			}
			judge(t, copied, true)
		})
	}
	t.Run("cut", func(t *testing.T) {
		// Write once more. The test ignores the acknowledgement of this write.
		copied := copyDir(t, dir)
		n, err := node.Start(quick(copied))
		if err != nil {
			t.Fatal(err)
		}
		c := connect(t, client.Options{}, n.Address())
		head, err := os.ReadFile(filepath.Join(copied, "journal", "HEAD")) // it changes only after a write is durable
		if err != nil {
			t.Fatal(err)
		}
		if _, err := c.KV.Put(t.Context(), []byte("torn"), []byte(strings.Repeat("torn", 1000))); err != nil {
			t.Fatal(err)
		}
		crashed := copyDir(t, copied) // the state that a crash would leave
		stop(n)
		list := files(t, crashed, "journal/*.log")
		path := filepath.Join(crashed, slices.Max(list))
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		at := strings.LastIndex(string(b), "torntorn")
		if at < 0 {
			t.Fatal("the write is not in the log")
		}
		clear(b[at-1000:]) // the file was allocated before the write, so a power cut does not shorten it
		if err := errors.Join(os.WriteFile(path, b, 0o600),
			os.WriteFile(filepath.Join(crashed, "journal", "HEAD"), head, 0o600)); err != nil {
			t.Fatal(err)
		}
		judge(t, crashed, true)
	})
}

// Corruption in the middle of a log must not be treated as a torn write, because ignoring the rest
// of the log would lose acknowledged writes.
func TestCorruptLogIsNotMistakenForTornWrite(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	n, err := node.Start(quick(dir))
	if err != nil {
		t.Fatal(err)
	}
	c := connect(t, client.Options{}, n.Address())
	for i := range damageKeys {
		if _, err := c.KV.Put(t.Context(), fmt.Appendf(nil, "key%d", i), []byte(damageValue(i))); err != nil {
			t.Fatal(err)
		}
	}
	crashed := copyDir(t, dir)
	stop(n)
	judge(t, copyDir(t, crashed), true)
	log := slices.Max(files(t, crashed, "journal/*.log"))
	b, err := os.ReadFile(filepath.Join(crashed, log))
	if err != nil {
		t.Fatal(err)
	}
	for i := range 8 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			copied := copyDir(t, crashed)
			damaged := slices.Clone(b)
			// others follow: damage in the last write looks like its interruption
			at := bytes.Index(b, []byte(damageValue(damageKeys*i/8)))
			if at < 0 {
				t.Fatal("the write is not in the log")
			}
			damaged[at] ^= 0x10
			if err := os.WriteFile(filepath.Join(copied, log), damaged, 0o600); err != nil {
				t.Fatal(err)
			}
			judge(t, copied, false)
		})
	}
}
