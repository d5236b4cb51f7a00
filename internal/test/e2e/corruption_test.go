//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	varint "encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// corruptible is a cluster whose keyspaces hold random values, which SSTables store verbatim.
type corruptible struct {
	*cluster
	values map[string][][]byte // by keyspace
}

const (
	storedValues = 200
	valueBytes   = 1500 // a block holds several
)

func (c *corruptible) fill(keyspace string, flags ...string) {
	c.t.Helper()
	if a := c.cli(append([]string{"keyspace", "create", keyspace}, flags...)...); a.code != 0 {
		c.t.Fatal(a.err)
	}
	for i := range storedValues {
		value := make([]byte, valueBytes)
		_, _ = rand.Read(value)
		key := fmt.Appendf(nil, "%04d", i)
		if _, err := c.Client.WithKeyspace(keyspace).Put(c.t.Context(), key, value); err != nil {
			c.t.Fatal(err)
		}
		c.values[keyspace] = append(c.values[keyspace], value)
	}
}

// flip stops a node, and flips one bit in each SSTable that holds a value. The callback `where`
// chooses the offset.
func (c *corruptible) flip(n *localcluster.Node, keyspace string, i int, where func(file []byte, value int) int) {
	c.t.Helper()
	c.Terminate(n)
	tables, _ := filepath.Glob(filepath.Join(n.Dir, "state", "*.sst"))
	for _, path := range tables {
		file, err := os.ReadFile(path)
		if at := bytes.Index(file, c.values[keyspace][i][700:730]); at >= 0 {
			file[where(file, at)] ^= 0x10
			err = os.WriteFile(path, file, 0o600)
		}
		if err != nil {
			c.t.Fatal(err)
		}
	}
}

func inValue(_ []byte, value int) int { return value }

func inFooter(file []byte, _ int) int { return len(file) - 20 }

// inIndex reads the position of the index block from the footer, where it follows the checksum type
// and the position of the metaindex.
func inIndex(file []byte, _ int) int {
	const footerBytes = 57
	footer := bytes.NewReader(file[len(file)-footerBytes+1:])
	var offset uint64
	for range 3 {
		offset, _ = varint.ReadUvarint(footer)
	}
	return int(offset) + 5
}

// verify runs `cluster verify`, and meanwhile restarts the nodes that exit.
func (c *cluster) verify(flags ...string) answer {
	c.t.Helper()
	ctx, stop := context.WithCancel(c.t.Context())
	var supervisor sync.WaitGroup
	supervisor.Go(func() {
		for ; ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
			for _, n := range c.Nodes {
				if !n.Running() {
					_ = n.Start() // the next round tries again
				}
			}
		}
	})
	defer supervisor.Wait()
	defer stop()
	return c.cli(append([]string{"cluster", "verify"}, flags...)...)
}

// wantAll reads keyspaces from the given node's own replicas.
func (c *corruptible) wantAll(n *localcluster.Node, keyspaces ...string) {
	c.t.Helper()
	for _, keyspace := range keyspaces {
		c.wantValues(n, keyspace)
	}
}

func (c *corruptible) wantValues(n *localcluster.Node, keyspace string) {
	c.t.Helper()
	kv := c.NewClient(client.Options{Endpoints: []string{n.Address}}).WithKeyspace(keyspace)
	poll.Until(c.t, 30*time.Second, "the values of "+keyspace, func(ctx context.Context) string {
		r, err := kv.Range(ctx, client.Prefix(nil), client.RangeOptions{}, client.Local())
		if err != nil && strings.Contains(err.Error(), "corrupt") {
			c.t.Errorf("a client sees %v", err)
		}
		if err != nil || len(r.KVs) != storedValues {
			return fmt.Sprintf("node %d: %v", n.Index, err)
		}
		for i := range r.KVs {
			if !bytes.Equal(r.KVs[i].Value, c.values[keyspace][i]) {
				c.t.Fatalf("node %d has a wrong value for key %d of %s", n.Index, i, keyspace)
			}
		}
		return ""
	})
}

// Bits flip on several nodes at once, under load. The cluster loses nothing, and needs only a
// supervisor to become healthy again.
func TestFlippedBitsAreRepaired(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	type flip struct {
		keyspace string
		value    int
		where    func([]byte, int) int
	}
	for _, test := range []struct {
		name    string
		flips   []flip // one for each of the first nodes
		damaged int    // the number of replicas that each of those may lose; 0 means any
	}{
		{"three ranges", []flip{{"a", 100, inValue}, {"b", 100, inValue}, {"chain", 100, inValue}}, 1},
		{"one range twice", []flip{{"b", 50, inValue}, {"b", 150, inValue}}, 1},
		{"one chain twice", []flip{{"chain", 50, inValue}, {"chain", 150, inValue}}, 1},
		{"shared block", []flip{{"a", storedValues - 1, inValue}, {"b", 0, inValue}}, 0},
		{"index and footer", []flip{{"a", 100, inIndex}, {"b", 100, inFooter}}, 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := &corruptible{start(t, 3), make(map[string][][]byte)}
			c.fill("a")
			c.fill("b")
			c.fill("chain", "--protocol", "chain")
			for _, n := range c.Nodes {
				c.wantAll(n, "a", "b", "chain")
			}
			l := newKeyLoad()
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			var workers sync.WaitGroup
			s := proctest.Almanac{KV: c.NewClient(client.Options{}).KV}
			workers.Go(func() { l.work(ctx, s, 0) })
			for i, f := range test.flips {
				c.flip(c.Nodes[i], f.keyspace, f.value, f.where)
			}
			if a := c.verify(); a.code != 0 {
				t.Fatalf("%s%s", a.out, a.err)
			}
			c.Healthy(3)
			c.progress(l, 50)
			stop()
			workers.Wait()
			for i, n := range c.Nodes {
				c.wantAll(n, "a", "b", "chain")
				_, ranges, repaired := strings.Cut(n.LogTail(1<<20), "damaged replicas will get their data")
				_, ranges, _ = strings.Cut(ranges, " ranges=")
				ranges, _, _ = strings.Cut(ranges, "]")
				if t.Logf("node %d: damaged ranges %s", n.Index, ranges); repaired != (i < len(test.flips)) ||
					test.damaged > 0 && len(strings.Fields(ranges)) > test.damaged {
					t.Errorf("node %d: %s", n.Index, n.LogTail(4096))
				}
				poll.True(t, "the quarantined files are deleted", func() bool {
					kept, _ := filepath.Glob(filepath.Join(n.Dir, "*.damaged-*"))
					return len(kept) == 0
				})
			}
			c.readBack(l)
			c.sameEverywhere()
			judgeKeys(t, l)
		})
	}
}

// A single node loses only the damaged range, names it, keeps its files, and lets it be deleted.
func TestDamagedRangeWithoutACopy(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := &corruptible{start(t, 1), make(map[string][][]byte)}
	n := c.Nodes[0]
	c.fill("lost")
	c.fill("intact")
	for _, name := range []string{"FORMAT", "IDENTITY"} { // the verification must rewrite these
		if err := os.WriteFile(filepath.Join(n.Dir, name), []byte("garbage"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if a := c.verify(); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	c.flip(n, "lost", 100, inValue)
	if a := c.verify("--wait", "3s"); a.code == 0 || !strings.Contains(a.err, "node 1 has damaged replicas") {
		t.Fatalf("%+v", a)
	}
	c.wantAll(n, "intact")
	if a := c.cli("cluster", "status"); !strings.Contains(a.out, "only damaged replicas") {
		t.Errorf("%+v", a)
	}
	if kept, _ := filepath.Glob(filepath.Join(n.Dir, "state.damaged-*")); len(kept) != 1 {
		t.Errorf("quarantined: %v", kept)
	}
	if a := c.cli("keyspace", "delete", "lost", "--yes"); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	if a := c.verify(); a.code != 0 {
		t.Errorf("%+v", a)
	}
	c.Healthy(1)
}

// A node with a corrupt journal holds the only replica of a keyspace. It keeps its files until an
// operator forces the rebuild, and salvage then finds the keyspace in the quarantined store.
func TestRebuildWaitsForOtherCopies(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := &corruptible{start(t, 3), make(map[string][][]byte)}
	c.fill("solo", "--replicas", "1")
	ranges, err := c.Client.Cluster.Ranges(t.Context(), "solo", "")
	if err != nil {
		t.Fatal(err)
	}
	n := c.Leader(base.RangeID(ranges[0].GetRangeId()))
	c.Terminate(n)
	segments, _ := filepath.Glob(filepath.Join(n.Dir, "journal", "*.log"))
	if err := os.WriteFile(segments[0], []byte("garbage"), 0o600); err != nil {
		t.Fatal(err)
	}
	// A marker that is corrupt itself must not force anything.
	if err := errors.Join(os.WriteFile(filepath.Join(n.Dir, "DAMAGED"), []byte("202&"), 0o600), n.Start()); err != nil {
		t.Fatal(err)
	}
	want := fmt.Sprintf("it holds the only copy of range %d", ranges[0].GetRangeId())
	poll.True(t, want, func() bool { return strings.Contains(n.LogTail(1<<20), want) })
	n.Kill()
	if kept, _ := filepath.Glob(filepath.Join(n.Dir, "*.damaged-*")); len(kept) > 0 {
		t.Fatalf("quarantined: %v", kept)
	}
	if err := os.WriteFile(filepath.Join(n.Dir, "DAMAGED"), []byte("force\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	c.Restart(n)
	poll.True(t, "the status names the lost range", func() bool {
		return strings.Contains(c.cli("cluster", "status").out, "permanently lost")
	})
	backup := filepath.Join(t.TempDir(), "salvaged")
	args := []string{"backup", "salvage", backup}
	for _, n := range c.Nodes {
		c.Terminate(n)
		args = append(args, "--data-dir", n.Dir)
	}
	if a := c.cli(args...); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	restored := &corruptible{start(t, 1), c.values}
	if a := restored.cli("restore", backup, "--keyspace", "solo"); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	restored.wantAll(restored.Nodes[0], "solo")
}

// The only intact state of a range is stale. Salvage takes the later writes from the logs of the
// damaged replicas.
func TestSalvageUsesTheLogsOfDamagedReplicas(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := &corruptible{start(t, 3), make(map[string][][]byte)}
	c.fill("a")
	c.wantAll(c.Nodes[2], "a")
	c.Terminate(c.Nodes[2])
	c.values["a"][0] = []byte("late")
	if _, err := c.Client.WithKeyspace("a").Put(t.Context(), []byte("0000"), c.values["a"][0]); err != nil {
		t.Fatal(err)
	}
	backup := filepath.Join(t.TempDir(), "salvaged")
	args := []string{"backup", "salvage", backup, "--data-dir", c.Nodes[2].Dir}
	for _, n := range c.Nodes[:2] {
		c.flip(n, "a", 100, inValue)
	}
	for _, n := range c.Nodes[:2] {
		if err := os.WriteFile(filepath.Join(n.Dir, "REPAIR"), nil, 0o600); err != nil {
			t.Fatal(err)
		}
		c.Restart(n)
		poll.True(t, "the repair", func() bool { return strings.Contains(n.LogTail(1<<20), "damaged replicas") })
		c.Kill(n, "so that its replica stays damaged")
		args = append(args, "--data-dir", n.Dir)
	}
	if a := c.cli(args...); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	restored := &corruptible{start(t, 1), c.values}
	if a := restored.cli("restore", backup, "--keyspace", "a"); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	restored.wantAll(restored.Nodes[0], "a")
}
