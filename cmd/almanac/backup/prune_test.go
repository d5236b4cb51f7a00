package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/archive"
)

func TestPruneReportsDeferredChunks(t *testing.T) {
	var c idleCluster
	dir := t.TempDir()
	c.run(t, 0, "backup", "create", dir)
	c.run(t, 0, "backup", "prune", dir, "--keep=0s").wantCount(t, "a week old", 0)

	uploads := filepath.Join(dir, "chunks", archive.Name(time.Now(), 0))
	if err := os.Mkdir(uploads, 0o700); err != nil {
		t.Fatal(err)
	}
	err := os.WriteFile(filepath.Join(uploads, strings.Repeat("0", 64)+".zst"), make([]byte, 2048), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	c.run(t, 0, "backup", "prune", dir, "--keep=0s").wantCount(t, "2.0 KiB of chunks belong to no finished backup", 1)
	c.run(t, 0, "backup", "prune", dir, "--keep=0s", "-o=json").wantCount(t, `"deferred_bytes":2048`, 1)
}
