//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// succeed runs a command that must succeed, and returns its output.
func (c *cluster) succeed(args ...string) string {
	c.t.Helper()
	a := c.cli(args...)
	if a.code != 0 {
		c.t.Fatalf("%q: exit %d, %s", args, a.code, a.err)
	}
	return a.out
}

// boundaries returns the start keys of all ranges of a keyspace but the first.
func (c *cluster) boundaries(keyspace string) (starts []string) {
	c.t.Helper()
	ranges, err := c.Client.Cluster.Ranges(poll.Context(c.t, time.Minute), keyspace, "")
	if err != nil {
		c.t.Fatal(err)
	}
	for _, r := range ranges[1:] {
		starts = append(starts, string(r.GetStart()))
	}
	return starts
}

// Merges must cause no client errors and lose no writes, and the history of every key must be
// linearizable.
func TestMergeUnderLoad(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	starts := []string{"k3", "kept/1", "k7"}
	for _, key := range starts {
		c.succeed("cluster", "split", key)
	}
	c.unnoticed(func(progress func()) {
		for _, key := range starts {
			c.succeed("cluster", "merge", key)
			progress()
		}
	})
	if left := c.boundaries("default"); len(left) > 0 {
		t.Errorf("the boundaries %q remain", left)
	}
	if a := c.cli("cluster", "merge", "k3"); a.code == 0 || !strings.Contains(a.err, `key "k3" is no boundary`) {
		t.Errorf("merging again: exit %d, %s%s", a.code, a.out, a.err)
	}
	c.succeed("keyspace", "create", "binary", "--ranges", "4")
	for _, shown := range []string{`"\x80"`, `\xc0`} {
		c.rejects("already starts at this key", "cluster", "split", shown, "--keyspace", "binary")
		c.succeed("cluster", "merge", shown, "--keyspace", "binary")
	}
}

// Only a range whose load can be divided splits. It merges again when the load ends, also after a
// restore, and a boundary that a user has created stays.
func TestRangesFollowLoad(t *testing.T) {
	tier.Long(t)
	c := start(t, 1)
	c.succeed("cluster", "set", "split-load", "100")
	ctx, stop := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	var next atomic.Int64
	random := rand.New(rand.NewPCG(1, 2))
	for keyspace, key := range map[string]func() int64{
		"uniform":    func() int64 { return random.Int64N(1000) },
		"hot":        func() int64 { return 7 },
		"sequential": func() int64 { return next.Add(1) },
	} {
		c.succeed("keyspace", "create", keyspace, "--split-at", "user")
		s := proctest.Almanac{KV: c.NewClient(client.Options{}).WithKeyspace(keyspace)}
		workers.Go(func() {
			for ctx.Err() == nil {
				_, _, _ = s.Get(ctx, fmt.Sprintf("key/%09d", key()))
			}
		})
	}
	await := func(what string, check func() bool) {
		t.Helper()
		poll.Until(t, 2*time.Minute, what, func(context.Context) bool { return !check() })
	}
	await("the results of the searches", func() bool {
		status := c.cli("cluster", "status")
		text := status.out + status.err
		return strings.Contains(text, "start at the same key") && strings.Contains(text, "written in order") &&
			len(c.boundaries("uniform")) > 1
	})
	if busiest := c.succeed("cluster", "ranges", "--by", "load", "--limit", "1", "-o", "json"); strings.Contains(
		busiest, `"ops_per_s":0`) {
		t.Errorf("the busiest range is %s", busiest)
	}
	stop()
	onlyUsers := func(keyspace string) bool { return slices.Equal(c.boundaries(keyspace), []string{"user"}) }
	if !onlyUsers("hot") || !onlyUsers("sequential") {
		t.Errorf("a range has split in vain:\n%s", c.succeed("cluster", "ranges"))
	}

	dir := filepath.Join(t.TempDir(), "backups")
	c.succeed("backup", "create", dir, "--no-throttle")
	c.succeed("restore", dir, "--keyspace", "uniform=restored")
	if onlyUsers("restored") {
		t.Error("the restore has dropped the automatic boundaries")
	}
	pinned := c.boundaries("uniform")[0]
	c.succeed("keyspace", "alter", "uniform", "--split-at", pinned)
	c.succeed("cluster", "set", "merge-after", "10s")
	await("the merges", func() bool {
		return onlyUsers("restored") && slices.Equal(c.boundaries("uniform"), []string{pinned, "user"})
	})
	c.succeed("restore", dir, "--keyspace", "uniform=restored", "--resume") // a merge modifies no key
	c.succeed("kv", "put", "zebra", "1", "--keyspace", "restored")
	if a := c.cli("restore", dir, "--keyspace", "uniform=restored", "--resume"); !strings.Contains(a.err, "modified") {
		t.Errorf("resuming after a put: exit %d, %s%s", a.code, a.out, a.err)
	}
}
