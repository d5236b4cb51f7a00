//go:build e2e

package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// corrupt overwrites files, so that a restore fails only when it loads them. It returns the
// function that repairs them.
func corrupt(t *testing.T, files ...string) (repair func()) {
	t.Helper()
	write := func(file string, data []byte) {
		if err := os.WriteFile(file, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	intact := make(map[string][]byte)
	for _, file := range files {
		data, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		intact[file] = data
		write(file, make([]byte, len(data)))
	}
	return func() {
		for file, data := range intact {
			write(file, data)
		}
	}
}

// chunkFiles returns the chunk files in a backup location.
func chunkFiles(t *testing.T, dir string) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "chunks", "*", "*"))
	if err != nil || len(files) == 0 {
		t.Fatal(files, err)
	}
	return files
}

func TestResumeAcceptsOnlyTheSameUnchangedData(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders", "--split-at", "m")
	c.ok("keyspace", "create", "carts")
	c.ok("kv", "put", "order", "1", "--keyspace", "orders")
	c.ok("kv", "put", "cart", "1", "--keyspace", "carts")
	c.ok("topic", "create", "mail")
	c.ok("topic", "create", "sms")
	dir := c.backUp()

	c.ok("restore", dir, "--keyspace", "orders=look", "--topic", "mail=look")
	c.warns("already restored", "restore", dir, "--keyspace", "orders=look", "--topic", "mail=look", "--resume")
	c.rejects("was not restored from this keyspace", "restore", dir, "--keyspace", "carts=look", "--resume")
	c.rejects("was not restored from this topic", "restore", dir, "--topic", "sms=look", "--resume")
	c.ok("kv", "del", "order", "--keyspace", "look")
	c.rejects("has been modified since", "restore", dir, "--keyspace", "orders=look", "--resume")
}

func TestResumeDiscardsInterruptedRestoreOfOtherData(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "create", "orders", "--split-at", "m")
	c.ok("keyspace", "create", "carts")
	c.ok("kv", "put", "cart", "1", "--keyspace", "carts")
	c.ok("kv", "put", "a", "1", "--keyspace", "orders")
	c.ok("kv", "put", "z", "1", "--keyspace", "orders")
	dir := c.backUp()
	var last archive.Chunk // of orders; the chunk before it may load
	change(t, dir, func(m *archive.Manifest) {
		for _, r := range m.Ranges {
			if string(r.Start) == "m" {
				last = r.Chunks[0]
			}
		}
	})
	corrupt(t, filepath.Join(dir, "chunks", last.Backup, last.Sum+".zst"))
	c.rejects("--resume", "restore", dir, "--keyspace", "orders=mixed")
	c.ok("restore", dir, "--keyspace", "carts=mixed", "--resume")
	if out := c.ok("kv", "scan", "--keyspace", "mixed", "--keys-only"); strings.TrimSpace(out) != "cart" {
		t.Errorf("the keys are %q, want only those of carts", out)
	}
	if out := c.ok("cluster", "ranges"); strings.Count(out, "mixed") != 1 {
		t.Errorf("the keyspace has the ranges of the interrupted restore:\n%s", out)
	}
}

func TestAbortMakesDefaultUsableAndSparesUserData(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("keyspace", "alter", "default", "--split-at", "m")
	c.ok("kv", "put", "a", "1")
	c.ok("keyspace", "create", "shop")
	c.ok("topic", "create", "mail")
	dir := c.backUp()
	repair := corrupt(t, chunkFiles(t, dir)...)

	other := start(t, 1)
	const lookalike = "x (being restored)"
	other.ok("keyspace", "create", lookalike)
	other.ok("kv", "put", "k", "mine", "--keyspace", lookalike)
	other.rejects("(corrupt)", "restore", dir, "--dry-run")
	other.rejects("restore --abort", "restore", dir)
	other.rejects("restore --abort", "kv", "put", "b", "2", "--request-timeout", "2s")
	if a := other.cli("cluster", "status"); !strings.Contains(a.out, "restore --abort") {
		t.Errorf("the status does not name the unfinished restore: %s", a.out)
	}
	other.rejects("is being restored", "cluster", "merge", "m")
	other.rejects("is being restored", "cluster", "split", "b")
	if out := other.ok("restore", "--abort"); strings.Count(out, "being restored") != 2 ||
		!strings.Contains(out, "default") {
		t.Errorf("the abort reports:\n%s", out)
	}
	other.ok("cluster", "split", "b")
	other.ok("cluster", "merge", "b")
	other.warns("no unfinished restore", "restore", "--abort")
	other.ok("kv", "put", "z", "2")
	if out := other.ok("keyspace", "list") + other.ok("topic", "list"); strings.Count(out, "being restored") != 1 {
		t.Errorf("want only the user's keyspace with such a name:\n%s", out)
	}
	other.ok("restore", other.backUp(), "--keyspace", lookalike+"=saved")

	repair()
	other.rejects("needs that name", "restore", dir, "--keyspace", "shop=x")
	other.ok("kv", "del", "z")
	other.ok("restore", dir)
	other.ok("kv", "get", "a")
}

func TestRestoreWithMissingChunkChangesNothing(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("kv", "put", "a", "1")
	dir := c.backUp()
	c.ok("kv", "del", "a")
	if err := os.Remove(chunkFiles(t, dir)[0]); err != nil {
		t.Fatal(err)
	}
	c.rejects("of the backup is missing", "restore", dir, "--dry-run")
	c.rejects("of the backup is missing", "restore", dir)
	c.ok("kv", "put", "b", "2")
}

func TestRestoreWarnsBeforeErasingHistory(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("kv", "put", "a", "1")
	dir := c.backUp()
	if a := start(t, 1).cli("restore", dir); a.code != 0 || a.err != "" {
		t.Errorf("a new cluster has no history to lose: %s", a.err)
	}
	c.ok("kv", "del", "a")
	c.warns("erases the history", "restore", dir, "--dry-run")
	c.warns("erases the history", "restore", dir)
}

func TestSmallNodeRestoresItsOwnBackup(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := layOut(t, 1, "--memory", "128MiB")
	c.Form()
	large := filepath.Join(t.TempDir(), "value")
	if err := os.WriteFile(large, bytes.Repeat([]byte("v"), 6_200_000), 0o600); err != nil {
		t.Fatal(err)
	}
	for i := range 3 { // the small values share a chunk with the large one that follows them
		for j := range 20 {
			if _, err := c.Client.KV.Put(t.Context(), fmt.Appendf(nil, "%d-a%d", i, j),
				make([]byte, 20_000)); err != nil {
				t.Fatal(err)
			}
		}
		c.ok("kv", "put", fmt.Sprint(i, "-b"), "--file", large)
	}
	c.ok("restore", c.backUp(), "--keyspace", "default=copy")
	want := c.ok("kv", "scan", "--keys-only")
	if got := c.ok("kv", "scan", "--keys-only", "--keyspace", "copy"); got != want {
		t.Errorf("the restored keys are\n%s\nwant\n%s", got, want)
	}
}

func TestRestoreNeedsNameAmongBackupsOfSeveralClusters(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.ok("kv", "put", "a", "1")
	dir := c.backUp()
	manifests, err := os.ReadDir(filepath.Join(dir, "backups"))
	if err != nil {
		t.Fatal(err)
	}
	name := strings.TrimSuffix(manifests[0].Name(), ".json")
	other := start(t, 1)
	other.ok("backup", "create", dir, "--no-throttle")
	other.rejects("--backup "+name, "restore", dir)
	other.ok("restore", dir, "--backup", name)
	other.ok("kv", "get", "a")
}
