//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// filesIn returns the contents of all files below a directory, by name.
func filesIn(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := make(map[string]string)
	if err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := os.ReadFile(path)
		all[path] = string(data)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return all
}

// An encrypted location reveals no data and can be restored. Without the key, neither this version
// nor release 2026-12-25 changes it.
func TestEncryptedBackup(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	dir, keyFile := filepath.Join(t.TempDir(), "backups"), filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(keyFile, []byte("\ufeff"+c.ok("backup", "key")+"\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	// Random text survives compression, so an unencrypted chunk would contain it.
	keyspace, key, value, topic, payload := rand.Text(), rand.Text(), rand.Text(), rand.Text(), rand.Text()
	c.ok("keyspace", "create", keyspace)
	c.ok("kv", "put", key, value, "--keyspace", keyspace)
	c.ok("topic", "create", topic)
	c.ok("event", "publish", topic, payload, "--in", "24h")
	c.ok("backup", "create", dir, "--key-file", keyFile)
	out := c.ok("backup", "create", dir, "--key-file", keyFile, "-o", "json")
	if !strings.Contains(out, `"sent_bytes":0`) {
		t.Errorf("the second backup is not incremental: %s", out)
	}
	stored, longAgo := filesIn(t, dir), time.Now().Add(-365*24*time.Hour)
	for name, data := range stored {
		for _, hidden := range []string{keyspace, key, value, topic, payload} {
			if strings.Contains(name+data, hidden) ||
				strings.Contains(data, base64.StdEncoding.EncodeToString([]byte(hidden[:24]))) {
				t.Errorf("%s reveals %s", name, hidden)
			}
		}
		if err := os.Chtimes(name, longAgo, longAgo); err != nil { // prune spares recent files anyway
			t.Fatal(err)
		}
	}
	for _, program := range []string{binary, proctest.BuildRelease(t, level3)} {
		for _, command := range []string{
			"backup create", "backup list", "backup verify", "backup prune --keep 0s", "restore",
		} {
			args := append(strings.Fields(command), dir, "--endpoints", c.Endpoints())
			if a := run(t, time.Minute, "", program, args...); a.code == 0 || !maps.Equal(stored, filesIn(t, dir)) {
				t.Fatalf("%s %s succeeded or changed the location: %+v", program, command, a)
			}
		}
	}
	if a := c.cli("backup", "create", t.TempDir(), "--key-file", ""); a.code == 0 {
		t.Error("an empty --key-file created an unencrypted backup")
	}
	out = c.ok("backup", "verify", dir, "--key-file", keyFile, "--backup", "latest", "-o", "json")
	if strings.Count(out, `"backup"`) != 1 {
		t.Errorf("verify did not check exactly one backup: %s", out)
	}
	c.ok("backup", "prune", dir, "--key-file", keyFile, "--keep", "0s")
	c.ok("restore", dir, "--key-file", keyFile, "--keyspace", keyspace+"=copy", "--topic", topic+"=copy")
	got := c.ok("kv", "get", key, "--keyspace", "copy") + c.ok("event", "list", "copy", "-o", "json")
	if !strings.Contains(got, value) || !strings.Contains(got, payload) {
		t.Errorf("the restored data is %s", got)
	}
}

// The cluster records its last successful backup, and keeps the record when the leader changes.
func TestLastBackupIsReported(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx := poll.Context(t, time.Minute)
	reports := func(ms int64) {
		t.Helper()
		poll.Until(t, 20*time.Second, "the status and the metric", func(ctx context.Context) error {
			if s, err := c.Client.Cluster.Status(ctx); err != nil || s.LastBackupMs == nil || *s.LastBackupMs != ms {
				return fmt.Errorf("the status is %v, %v; want %d", s, err, ms)
			}
			response, err := http.Get("http://" + c.Leader(base.SystemRange).HTTP + "/metrics")
			if err != nil {
				return err
			}
			defer response.Body.Close()
			page, _ := io.ReadAll(response.Body)
			want := fmt.Appendf(nil, "\nalmanac_backup_last_success_timestamp_seconds %g\n", float64(ms)/1000)
			if !bytes.Contains(page, want) {
				return fmt.Errorf("the metrics lack %s", want)
			}
			return nil
		})
	}
	c.ok("kv", "put", "a", "1")
	broken := t.TempDir()
	if err := os.Symlink("missing/folder", filepath.Join(broken, "drafts")); err != nil {
		t.Fatal(err)
	}
	if a := c.cli("backup", "create", broken); a.code == 0 {
		t.Fatal("the backup succeeded without a folder for its manifest")
	}
	c.ok("backup", "create", t.TempDir(), "--exclude", "default")
	reports(0)
	_, out, _ := strings.Cut(c.ok("backup", "create", t.TempDir(), "-o", "json"), `"revision":`)
	var at base.Timestamp
	if _, err := fmt.Sscanf(out, "%d", &at); err != nil {
		t.Fatal(err)
	}
	if err := c.Client.Backups.End(ctx, &almanacv1.BackupsEndRequest{SavedRevision: uint64(at / 2)}); err != nil {
		t.Fatal(err)
	}
	if c.Client.Backups.End(ctx, &almanacv1.BackupsEndRequest{SavedRevision: uint64(at + at/2)}) == nil {
		t.Error("the cluster recorded a backup from the future")
	}
	reports(at.Millis())
	c.Leader(base.SystemRange).Kill()
	reports(at.Millis())
}
