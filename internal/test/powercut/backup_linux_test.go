//go:build e2e

package powercut

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// almanac runs a command that must succeed, and returns all that it says.
func (c *cluster) almanac(t *testing.T, args ...string) string {
	t.Helper()
	program, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	said, err := exec.CommandContext(poll.Context(t, time.Minute), program,
		append(args, "--endpoints", c.Endpoints())...).CombinedOutput()
	if err != nil {
		t.Fatalf("%q: %v: %s", args, err, said)
	}
	return string(said)
}

// withChunks starts a node whose keys make several chunks.
func withChunks(t *testing.T) *cluster {
	t.Helper()
	c := form(t, binary, 1, "ext4")
	random, value := rand.NewChaCha8([32]byte{}), make([]byte, 128<<10)
	for i := range 64 {
		_, _ = random.Read(value)
		if _, err := c.Client.KV.Put(poll.Context(t, 10*time.Second), fmt.Appendf(nil, "key/%02d", i),
			value); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

// An engine snapshot pins data that was deleted after it was taken, so a node releases the snapshot
// when its disk runs low. The backup then restarts at a new timestamp, which it must be able to get
// although the disk stays full.
func TestBackupRestartsWhenDiskRunsLow(t *testing.T) {
	needPower(t, "losetup", "mkfs.ext4")
	store, place := fakes3.New(t), "s3://"+fakes3.Bucket+"/full"
	c := withChunks(t)
	var fills sync.Once
	var mu sync.Mutex
	stored := make(map[string]int) // by chunk
	store.Intercept(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPut || !strings.Contains(r.URL.Path, "/chunks/") {
			return
		}
		mu.Lock()
		stored[r.URL.Path]++
		mu.Unlock()
		fills.Do(func() {
			// The reserve has 64 MiB, and the node counts its ballast of 32 MiB as free.
			if err := c.disks[0].leave(24 << 20); err != nil {
				t.Error(err)
			}
			for ctx := poll.Context(t, 20*time.Second); proctest.Pause(ctx, 10*time.Millisecond); {
				if _, err := c.Client.KV.Put(ctx, []byte("later"),
					[]byte("v")); client.ReasonOf(err) == client.ReasonDiskFull {
					return
				}
			}
			t.Error("the node does not notice that its disk is full")
		})
	})
	if said := c.almanac(t, "backup", "create", place, "--no-throttle"); !strings.Contains(said, "its disk has run low") ||
		!strings.Contains(said, "restarting the backup") {
		t.Errorf("the node has kept its snapshot: %s", said)
	}
	c.almanac(t, "backup", "verify", place)
	mu.Lock()
	defer mu.Unlock()
	for chunk, times := range stored {
		if times > 1 {
			t.Errorf("%s was sent %d times", chunk, times)
		}
	}
}

// leave fills a disk but for so many bytes.
func (d *disk) leave(bytes int64) error {
	var fs unix.Statfs_t
	if err := unix.Statfs(d.dir, &fs); err != nil {
		return err
	}
	f, err := os.Create(filepath.Join(d.dir, "ballast"))
	if err != nil {
		return err
	}
	defer f.Close()
	return unix.Fallocate(int(f.Fd()), 0, 0, int64(fs.Bavail)*int64(fs.Bsize)-bytes)
}

// Once the command has finished, a backup in a directory survives a power cut of that machine.
func TestBackupSurvivesPowerCut(t *testing.T) {
	t.Parallel()
	needPower(t, "losetup", "mkfs.ext4", "mkfs.xfs")
	c := withChunks(t)
	for _, kind := range []string{"ext4", "xfs"} {
		d := newDisk(t, kind)
		to := filepath.Join(d.dir, "new", "backups")
		c.almanac(t, "backup", "create", to, "--no-throttle")
		if err := d.cut(); err != nil {
			t.Fatal(err)
		}
		d.power(t)
		c.almanac(t, "backup", "verify", to)
	}
}
