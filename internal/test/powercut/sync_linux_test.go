//go:build e2e

package powercut

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// onFaulty runs a cluster whose first node has a faulty disk.
func onFaulty(t *testing.T, nodes int) (*proctest.Cluster, *faulty) {
	t.Helper()
	needPower(t)
	program, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	disk := newFaulty(t)
	c := proctest.NewCluster(t, localcluster.Options{Binary: program, Dir: t.TempDir(), Nodes: nodes, Memory: "128MiB"})
	c.Nodes[0].Dir = filepath.Join(disk.dir, "data")
	c.Form()
	return c, disk
}

// fill writes keys until stop returns true. It returns the keys whose writes were acknowledged.
func fill(t *testing.T, cl *client.Client, prefix string, stop func(i int) bool) (acked []string) {
	t.Helper()
	for i := 0; !stop(i); i++ {
		key := fmt.Sprintf("%s%d", prefix, i)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		_, err := cl.KV.Put(ctx, []byte(key), []byte(strings.Repeat(key, 20)))
		cancel()
		if err == nil {
			acked = append(acked, key)
		}
	}
	return acked
}

func whole(t *testing.T, cl *client.Client, keys []string) {
	t.Helper()
	for _, key := range keys {
		kv, err := cl.KV.Get(poll.Context(t, 30*time.Second), []byte(key))
		if err != nil || kv == nil || string(kv.Value) != strings.Repeat(key, 20) {
			t.Fatalf("%s of %d keys that were acknowledged: %v, %v", key, len(keys), kv, err)
		}
	}
}

// If one fsync of the log fails, the node exits, even if a retry would succeed (S6). It
// acknowledges nothing more, its error names the file, and its data is complete after a restart.
func TestFailedSyncOfTheLog(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		t.Run(fmt.Sprintf("%d nodes", nodes), func(t *testing.T) {
			c, disk := onFaulty(t, nodes)
			n := c.Nodes[0]
			cl := c.NewClient(client.Options{RetryFor: -1})
			keys := fill(t, cl, "before", func(i int) bool { return i == 50 })
			disk.failOnce("data/journal")
			keys = append(keys, fill(t, cl, "during", func(i int) bool {
				return disk.failed.Load() != nil || i == 1000
			})...)
			file := disk.failed.Load()
			if file == nil {
				t.Fatal("nothing was synced")
			}
			poll.Until(t, 20*time.Second, "the node to stop", func(context.Context) string {
				if n.Running() {
					return "it runs"
				}
				return ""
			})
			log := n.LogTail(1 << 20)
			if path := filepath.Join(disk.dir, *file); !strings.Contains(log, path) ||
				!strings.Contains(log, "input/output error") {
				t.Errorf("the log does not name %s: %s", path, n.LogTail(3000))
			}
			if nodes > 1 {
				c.Healthy(nodes - 1)
				keys = append(keys, fill(t, cl, "meanwhile", func(i int) bool { return i == 20 })...)
			}
			c.Restart(n)
			c.Healthy(nodes)
			whole(t, c.NewClient(client.Options{Endpoints: []string{n.Address}}), keys)
			t.Logf("%d acknowledged keys are there after the sync of %s failed", len(keys), *file)
		})
	}
}

// If one sync of the state store fails, nothing is lost, because the log is kept until a flush
// has succeeded. The node writes the file again or stops.
func TestFailedSyncOfTheState(t *testing.T) {
	c, disk := onFaulty(t, 1)
	n := c.Nodes[0]
	keys := fill(t, c.Client, "before", func(i int) bool { return i == 50 })
	disk.failOnce("data/state")
	keys = append(keys, fill(t, c.NewClient(client.Options{RetryFor: -1}), "during", func(i int) bool {
		return disk.failed.Load() != nil || i == 20_000
	})...)
	file := disk.failed.Load()
	if file == nil {
		t.Fatal("nothing was synced")
	}
	poll.Until(t, 20*time.Second, "word of it", func(context.Context) string {
		if !strings.Contains(n.LogTail(1<<20), filepath.Join(disk.dir, *file)) {
			return "the log does not name " + *file
		}
		return ""
	})
	if n.Running() {
		whole(t, c.Client, keys)
		n.Kill()
	}
	c.Restart(n)
	c.Healthy(1)
	whole(t, c.Client, keys)
	t.Logf("%d acknowledged keys are there after the sync of %s failed", len(keys), *file)
}
