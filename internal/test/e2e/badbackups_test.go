//go:build e2e

package e2e

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// If a range has lost its quorum, a backup fails quickly, and the error explains how to back up the
// remaining data. If the system range has lost its quorum, nothing can be backed up.
func TestBackupFailsFastWithoutQuorum(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	dir := filepath.Join(t.TempDir(), "backups")
	fails := func(wants ...string) {
		t.Helper()
		a := c.cli("backup", "create", dir)
		for _, want := range wants {
			if a.code == 0 || !strings.Contains(a.err, want) {
				t.Errorf("without %q: %s%s", want, a.out, a.err)
			}
		}
		if a := c.cli("backup", "list", dir); strings.Contains(a.out, "\n2") {
			t.Errorf("there is one all the same: %s", a.out)
		}
	}
	c.ok("keyspace", "create", "carts", "--replicas", "1")
	carts, err := c.Client.Cluster.Ranges(poll.Context(t, 10*time.Second), "carts", "")
	if err != nil || len(carts) != 1 {
		t.Fatal(carts, err)
	}
	id := carts[0].GetRangeId()
	only := c.Leader(base.RangeID(id))
	c.Kill(only, "it has the only replica")
	fails(fmt.Sprintf("range %d has no reachable leader", id), "--exclude carts ")
	c.ok("backup", "create", dir, "--exclude", "carts")

	for _, n := range c.Nodes {
		if n != only {
			c.Kill(n, "a second one")
			break
		}
	}
	dir += "2"
	// The error would differ if the leader of the system range still had a lease.
	fails("range 1 has no leader that can reach a majority")
}

// A partly restored default keyspace cannot be backed up. The command fails quickly and explains
// how to back up the remaining data.
func TestBackupRejectsPartlyRestoredKeyspace(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir := filepath.Join(t.TempDir(), "backups")
	c.ok("kv", "put", "k", "v")
	c.ok("backup", "create", dir)
	c.ok("kv", "del", "k")
	corrupt(t, chunkFiles(t, dir)...)
	if a := c.cli("restore", dir); a.code == 0 {
		t.Fatal("the restore succeeds with corrupt chunks")
	}
	if a := c.cli("backup", "create", dir); a.code == 0 || !strings.Contains(a.err, "is being restored") ||
		!strings.Contains(a.err, "--exclude default ") {
		t.Errorf("%s%s", a.out, a.err)
	}
	c.ok("backup", "create", dir, "--exclude", "default")
}

// A restore rejects a backup whose timestamp is ahead of the cluster's clocks, because later writes
// would get lower revisions than the restored ones. It also rejects an unknown backup format.
func TestRestoreRejectsFutureTimestampOrFormat(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir := filepath.Join(t.TempDir(), "backups")
	c.ok("keyspace", "create", "shop")
	c.ok("kv", "put", "k", "v", "--keyspace", "shop")
	c.ok("backup", "create", dir)
	var now uint64
	change(t, dir, func(m *archive.Manifest) {
		now = m.Revision
		m.Revision += uint64(base.TimestampAt(time.Hour.Milliseconds()))
	})
	for _, flags := range [][]string{nil, {"--dry-run"}, {"--at", fmt.Sprint(now)}} {
		a := c.cli(append([]string{"restore", dir, "--keyspace", "shop=again"}, flags...)...)
		if a.code == 0 || !strings.Contains(a.err, "(future_revision)") ||
			!strings.Contains(a.err, "ahead of this cluster's current revision") {
			t.Errorf("%q: %s%s", flags, a.out, a.err)
		}
	}
	change(t, dir, func(m *archive.Manifest) { m.Format = archive.Format + 1 })
	if a := c.cli("restore", dir, "--keyspace", "shop=again"); a.code == 0 ||
		!strings.Contains(a.err, "use the version that created the backup") {
		t.Errorf("a later format: %s%s", a.out, a.err)
	}
	if out := c.ok("keyspace", "list"); strings.Contains(out, "again") {
		t.Errorf("something was made: %s", out)
	}
}

// change changes the manifest of the only backup in a directory.
func change(t *testing.T, dir string, how func(*archive.Manifest)) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "backups", "*"))
	if err != nil || len(files) != 1 {
		t.Fatal(files, err)
	}
	text, err := os.ReadFile(files[0])
	if err != nil {
		t.Fatal(err)
	}
	var m archive.Manifest
	if err := json.Unmarshal(bytes.SplitN(text, []byte("\n"), 2)[0], &m); err != nil {
		t.Fatal(err)
	}
	how(&m)
	if text, err = json.Marshal(&m); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(files[0], fmt.Appendf(text, "\n%x\n", sha256.Sum256(text)), 0o600); err != nil {
		t.Fatal(err)
	}
}

// If the object store rejects a backup or has no space for it, the command fails with the store's
// error.
func TestBackupReportsObjectStoreErrors(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	store := fakes3.New(t)
	c := start(t, 1)
	c.ok("kv", "put", "k", "v")
	place := "s3://" + fakes3.Bucket + "/refused"
	for _, refusal := range []struct {
		status     int
		code, want string
	}{
		{http.StatusForbidden, "AccessDenied", "(permission_denied)"},
		{http.StatusInsufficientStorage, "XMinioStorageFull", "(disk_full)"},
	} {
		store.Intercept(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPut {
				fakes3.Reject(w, refusal.status, refusal.code)
			}
		})
		if a := c.cli("backup", "create", place); a.code == 0 || !strings.Contains(a.err, refusal.want) ||
			!strings.Contains(a.err, "remedy: ") {
			t.Errorf("%s: %s%s", refusal.code, a.out, a.err)
		}
		store.Intercept(nil)
		if a := c.cli("backup", "verify", place); a.code == 0 || !strings.Contains(a.err, "there is no backup") {
			t.Errorf("after %s: %s%s", refusal.code, a.out, a.err)
		}
	}
}
