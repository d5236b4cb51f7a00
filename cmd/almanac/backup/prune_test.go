package backup

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/test/fakes3"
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

// twoBackups returns an S3 location, and the name of the older of its two backups. They share no
// chunk.
func twoBackups(t *testing.T) (store *fakes3.Store, location, older string) {
	t.Helper()
	store, location = fakes3.New(t), "s3://"+fakes3.Bucket
	a, err := archive.Open(location)
	if err != nil {
		t.Fatal(err)
	}
	for i := range uint16(2) {
		s, err := a.Begin(t.Context(), archive.Name(time.Time{}, i), time.Now())
		if err != nil {
			t.Fatal(err)
		}
		chunk, err := s.Put(t.Context(), 7, nil, []byte("records"))
		if err != nil {
			t.Fatal(err)
		}
		m := &archive.Manifest{
			Revision: uint64(i + 1), Owners: []archive.Owner{{Keyspace: "k", ID: 5}},
			Ranges: []archive.Range{{ID: 7, Keyspace: 5, Chunks: []archive.Chunk{chunk}}},
		}
		if _, err := s.Finish(t.Context(), m, time.Now()); err != nil {
			t.Fatal(err)
		}
	}
	return store, location, archive.Name(time.Time{}, 0)
}

func TestReadersReportThatTheirBackupWasPruned(t *testing.T) {
	for _, test := range []struct {
		command string
		code    int
		remedy  string
	}{
		{"restore LOCATION --backup=OLDER", cli.ExitError, "restore --abort"},
		{"restore LOCATION --backup=OLDER --dry-run", cli.ExitError, "choose another backup"},
		{"backup verify LOCATION --backup=OLDER", cli.ExitError, "choose another backup"},
		{"backup verify LOCATION", 0, "note: "},
	} {
		t.Run(test.command, func(t *testing.T) {
			var c idleCluster
			store, location, older := twoBackups(t)
			store.Intercept(func(_ http.ResponseWriter, r *http.Request) {
				if strings.HasSuffix(r.URL.Path, ".zst") {
					store.Intercept(nil)
					c.run(t, 0, "backup", "prune", location, "--keep=0s")
				}
			})
			line := strings.NewReplacer("LOCATION", location, "OLDER", older).Replace(test.command)
			out := c.run(t, test.code, strings.Fields(line)...)
			out.wantCount(t, "backup "+older+" was pruned while", 1)
			out.wantCount(t, test.remedy, 1)
			out.wantCount(t, "--resume", 0)
		})
	}
}

func TestPruneSaysThatAVersionedBucketKeepsTheSpace(t *testing.T) {
	for _, versioned := range []int{0, 1} {
		store, location, _ := twoBackups(t)
		store.Intercept(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodDelete && versioned == 1 {
				w.Header().Set("X-Amz-Delete-Marker", "true")
				w.WriteHeader(http.StatusNoContent)
			}
		})
		var c idleCluster
		result := c.run(t, 0, "backup", "prune", location, "--keep=0s")
		result.wantCount(t, "expires noncurrent versions", versioned)
		result.wantCount(t, "FREED", 1-versioned)
	}
}

// Google Cloud Storage responds so if another prune has come first.
func TestPruneContinuesIfAnObjectIsAlreadyGone(t *testing.T) {
	store, location, _ := twoBackups(t)
	var deletes atomic.Int32
	store.Intercept(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete {
			deletes.Add(1)
			fakes3.Reject(w, http.StatusNotFound, "NoSuchKey")
		}
	})
	var c idleCluster
	c.run(t, 0, "backup", "prune", location, "--keep=0s", "-o=json").wantCount(t, `"backups":1`, 1)
	if deletes.Load() == 0 {
		t.Error("the prune has deleted nothing")
	}
}
