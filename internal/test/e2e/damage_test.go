//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestDamagedStoresAreRepaired kills a node under load and corrupts a file of its stores. It does
// so for each kind of file, each time on a different node. After its restart, the node must recover
// all acknowledged writes. The test then kills another node, so that the repaired node is needed
// for a quorum.
func TestDamagedStoresAreRepaired(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	if _, err := c.Client.Events.CreateTopic(poll.Context(t, 20*time.Second), eventTopic,
		client.TopicOptions{IfNotExists: true, Partitions: 6}); err != nil {
		t.Fatal(err)
	}
	c.replicatedOn(1, 2, 3)
	l := newKeyLoad()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var workers sync.WaitGroup
	for i := range keyClients {
		s := proctest.Almanac{KV: c.NewClient(client.Options{}).KV}
		workers.Go(func() {
			l.work(ctx, s, i)
		})
	}
	c.progress(l, 400)
	for i, pattern := range []string{"journal/*.log", "state/*.sst", "journal/*.log", "state/MANIFEST-*"} {
		n, other := c.Nodes[i%3], c.Nodes[(i+1)%3]
		before := c.memberships()
		c.damage(n, pattern)
		c.progress(l, 200)
		if strings.HasPrefix(pattern, "journal") {
			c.repaired(n, before)
		} else if a := c.verify(); a.code != 0 {
			t.Fatalf("%+v", a)
		}
		c.holdsAll(l, n)
		c.Kill(other, "the repaired node must make the majority")
		c.progress(l, 200)
		c.Restart(other)
		c.Healthy(3)
		c.ready(other)
	}
	stop()
	workers.Wait()
	t.Logf("%d operations, %d of unknown outcome, %d failed: %v",
		l.done.Load(), l.unsure.Load(), l.failed.Load(), l.reasons)
	c.readBack(l)
	c.sameEverywhere()
	judgeKeys(t, l)
}

// damage kills a node, flips bits in the newest file that matches, and starts the node again.
func (c *cluster) damage(n *localcluster.Node, pattern string) {
	c.t.Helper()
	var list []string
	poll.Until(c.t, 30*time.Second, "a file "+pattern, func(context.Context) string {
		list, _ = filepath.Glob(filepath.Join(n.Dir, pattern))
		if len(list) == 0 {
			return "none yet"
		}
		return ""
	})
	c.Kill(n, "to damage its "+pattern)
	list, _ = filepath.Glob(filepath.Join(n.Dir, pattern))
	path := slices.Max(list)
	b, err := os.ReadFile(path)
	if err != nil {
		c.t.Fatal(err)
	}
	end := len(bytes.TrimRight(b, "\x00"))
	if strings.HasSuffix(path, ".log") {
		end = min(end, 600) // the rest may be what the file had before
	}
	for at := end / 3; at < 2*end/3+1; at += 200 {
		b[at] ^= 0x20
	}
	if err := os.WriteFile(path, b, 0o600); err != nil {
		c.t.Fatal(err)
	}
	c.t.Logf("%s node %d: damaged %s, of %d bytes", proctest.Clock(), n.Index, path, end)
	c.Restart(n)
}

// memberships returns the config epoch of each range.
func (c *cluster) memberships() map[uint64]uint64 {
	c.t.Helper()
	ranges, err := c.Client.Cluster.Ranges(poll.Context(c.t, 10*time.Second), "", "")
	if err != nil {
		c.t.Fatal(err)
	}
	epochs := make(map[uint64]uint64)
	for _, r := range ranges {
		epochs[r.GetRangeId()] = r.GetConfigEpoch()
	}
	return epochs
}

// repaired waits until a node has set its stores aside and the ranges have new replicas there, so
// that another node may fail. Their memberships were others before; without them, placement may not
// know yet that replicas are lost. If the damage shows only when the node reads it, the process
// ends, and repaired starts it again, as a supervisor would.
func (c *cluster) repaired(n *localcluster.Node, before map[uint64]uint64) {
	c.t.Helper()
	began, starts := time.Now(), 1
	cl := c.NewClient(client.Options{Endpoints: []string{n.Address}, RetryFor: -1})
	poll.Until(c.t, time.Minute, fmt.Sprintf("node %d to be repaired", n.Index), func(ctx context.Context) string {
		if !n.Running() {
			starts++
			c.Restart(n)
			return "it ended"
		}
		aside, _ := filepath.Glob(filepath.Join(n.Dir, "*.damaged-*"))
		aside = slices.DeleteFunc(aside, func(path string) bool { return c.seen[path] }) // of earlier damage
		if len(aside) != 2 {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			// this reads the damaged data
			_, err := cl.KV.Range(ctx, client.Prefix(nil), client.RangeOptions{}, client.Local())
			return fmt.Sprintf("set aside is %v; it reads %v", aside, err)
		}
		if why := readiness(n); why != "" {
			return why
		}
		st, err := c.Client.Cluster.Status(ctx)
		if err != nil || len(st.GetProblems()) > 0 {
			return fmt.Sprintf("the cluster has problems %v, %v", st.GetProblems(), err)
		}
		ranges, err := c.Client.Cluster.Ranges(ctx, "", "")
		if err != nil || slices.ContainsFunc(ranges, func(r *almanacv1.RangeInfo) bool {
			return r.GetConfigEpoch() == before[r.GetRangeId()] || len(r.GetLearners()) > 0
		}) {
			return fmt.Sprintf("not all ranges have a new replica there: %v, %v", ranges, err)
		}
		for _, path := range aside {
			c.seen[path] = true
		}
		return ""
	})
	c.t.Logf("%s node %d is repaired after %v and %d starts",
		proctest.Clock(), n.Index, time.Since(began).Round(time.Millisecond), starts)
}

// ready waits until a node is ready.
func (c *cluster) ready(n *localcluster.Node) {
	c.t.Helper()
	poll.Until(c.t, 30*time.Second, fmt.Sprintf("node %d to be ready", n.Index), func(context.Context) string {
		return readiness(n)
	})
}

// readiness returns why a node is not ready, or "".
func readiness(n *localcluster.Node) string {
	cl := http.Client{Timeout: 2 * time.Second}
	resp, err := cl.Get("http://" + n.HTTP + "/readyz")
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	if resp.StatusCode == http.StatusOK {
		return ""
	}
	return string(body)
}

// holdsAll reads all acknowledged writes from a node's own replica.
func (c *cluster) holdsAll(l *keyLoad, n *localcluster.Node) {
	c.t.Helper()
	l.mu.Lock()
	kept := make(map[string]string, len(l.kept))
	maps.Copy(kept, l.kept)
	l.mu.Unlock()
	cl := c.NewClient(client.Options{Endpoints: []string{n.Address}})
	// after this the node has applied all earlier writes
	if _, err := cl.KV.Get(poll.Context(c.t, 20*time.Second), []byte("k0")); err != nil {
		c.t.Fatal(err)
	}
	r, err := cl.KV.Range(poll.Context(c.t, 20*time.Second), client.Prefix([]byte("kept/")), client.RangeOptions{},
		client.Local())
	if err != nil {
		c.t.Fatal(err)
	}
	found := make(map[string]string, len(r.KVs))
	for _, kv := range r.KVs {
		found[string(kv.Key)] = string(kv.Value)
	}
	for k, v := range kept {
		if found[k] != v {
			c.t.Errorf("node %d has %s = %q, acknowledged was %q", n.Index, k, found[k], v)
		}
	}
	c.t.Logf("node %d holds all of %d keys", n.Index, len(kept))
}

// sameEverywhere checks that at rest the replicas of all nodes have the same data.
func (c *cluster) sameEverywhere() {
	c.t.Helper()
	var clients []*client.Client
	for _, n := range c.Nodes {
		clients = append(clients, c.NewClient(client.Options{Endpoints: []string{n.Address}}))
	}
	poll.Until(c.t, time.Minute, "all replicas to be the same", func(ctx context.Context) string {
		var first []client.KeyValue
		for i, cl := range clients {
			r, err := cl.KV.Range(ctx, client.Prefix(nil), client.RangeOptions{}, client.Local())
			if err != nil {
				return err.Error()
			}
			if i == 0 {
				first = r.KVs
			}
			same := slices.EqualFunc(first, r.KVs, func(a, b client.KeyValue) bool {
				return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) && a.ModRevision == b.ModRevision &&
					a.Version == b.Version
			})
			if !same || len(r.KVs) == 0 {
				return fmt.Sprintf("nodes 1 and %d have %d and %d keys", i+1, len(first), len(r.KVs))
			}
		}
		return ""
	})
}
