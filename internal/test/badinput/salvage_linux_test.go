//go:build e2e

package badinput

import (
	"crypto/rand"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// The scratch directory fills up while the directories are copied, or while their logs are applied.
// In the second case, the storage engine blocks its writers instead of returning an error.
func TestSalvageWithTooLittleScratchSpace(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, _ := single(t)
	c := connect(t, client.Options{}, n.Address)
	for i := range 40 { // less than the node's memtable, so that only the log has the data
		value := make([]byte, 256<<10)
		_, _ = rand.Read(value)
		if _, err := c.KV.Put(poll.Context(t, 10*time.Second), fmt.Append(nil, i), value); err != nil {
			t.Fatal(err)
		}
	}
	n.Kill()
	size := 0
	if err := filepath.Walk(n.Dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			size += int(info.Size())
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	const copies = 4 // they share the memory of the salvage, so each has small memtables
	for _, mib := range []int{1, copies*size>>20 + 2} {
		scratch, _ := smallDisk(t, mib)
		args := []string{"backup", "salvage", t.TempDir(), "--scratch-dir", scratch}
		for range copies {
			args = append(args, "--data-dir", n.Dir)
		}
		// The salvage may succeed if the node has flushed its memtable after all.
		o := shell{}.run(t, "", args...)
		if t.Logf("with %d MiB: %s", mib, o.stderr); o.Reason != "disk_full" && (o.code != 0 || mib == 1) {
			t.Errorf("with %d MiB, the exit code is %d", mib, o.code)
		}
		if left, _ := os.ReadDir(scratch); len(left) > 0 {
			t.Errorf("with %d MiB, %s remains", mib, left[0].Name())
		}
	}
}
