//go:build e2e

package e2e

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var scaleRanges = flag.Int("scale-ranges", 0, "how many ranges TestScale makes; 0 skips it")

// scaleMiB is how much data TestScale writes.
const scaleMiB = 1024

// TestScale fills a keyspace of many ranges on five nodes and kills one node permanently. Without
// an operator's command, the other nodes replace its replicas and a sixth node receives its share.
// Clients write throughout and must see no error. Finally, all nodes are killed and restarted.
func TestScale(t *testing.T) {
	tier.NeedProcesses(t)
	if *scaleRanges == 0 {
		t.Skip("takes some minutes; run with -scale-ranges 500 -timeout 30m")
	}
	const keyspace = "scale"
	c := layOut(t, 5, "--down-after", "10s")
	c.Form()
	ctx := poll.Context(t, 25*time.Minute)
	took := func(what string, f func()) {
		began := time.Now()
		f()
		t.Logf("%s: %.1f s", what, time.Since(began).Seconds())
	}
	took(fmt.Sprintf("%d ranges", *scaleRanges), func() {
		if _, err := c.Client.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{
			Name: keyspace, IfNotExists: true, Ranges: uint32(*scaleRanges),
		}); err != nil {
			t.Fatal(err)
		}
		c.spread(ctx, 5)
	})
	kv := c.Client.WithKeyspace(keyspace)
	var seed atomic.Uint64
	random := func(n int) []byte {
		b, source := make([]byte, n), rand.NewPCG(seed.Add(1), 0)
		for i := range b {
			b[i] = byte(source.Uint64())
		}
		return b
	}
	took(fmt.Sprintf("%d MiB", scaleMiB), func() {
		const writers, size = 16, 64 << 10
		var wg sync.WaitGroup
		for range writers {
			wg.Go(func() {
				for range scaleMiB << 20 / size / writers {
					if _, err := kv.Put(ctx, random(16), random(size)); err != nil {
						t.Errorf("put: %v", err)
					}
				}
			})
		}
		wg.Wait()
	})

	var puts atomic.Int64
	writing, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for writing.Err() == nil {
				if _, err := kv.Put(writing, random(16), random(100)); err == nil {
					puts.Add(1)
				} else if writing.Err() == nil {
					t.Errorf("put: %v", err)
				}
			}
		})
	}
	took("one of five nodes lost for good, all replicas are there again", func() {
		c.Kill(c.Nodes[4], "lost for good")
		c.spread(ctx, 4)
	})
	took("another node has its share", func() {
		n, err := c.Add()
		if err != nil {
			t.Fatal(err)
		}
		c.Restart(n)
		c.spread(ctx, 5)
	})
	stop()
	wg.Wait()
	t.Logf("%d puts meanwhile", puts.Load())
	took("all killed and started again", func() {
		c.KillAll()
		for _, n := range c.Nodes {
			if n != c.Nodes[4] {
				c.Restart(n)
			}
		}
		c.Healthy(5)
	})
}

// spread waits until all ranges have their replicas on living nodes, and these nodes have the same
// number of them, within 5 %.
func (c *cluster) spread(ctx context.Context, living int) {
	c.t.Helper()
	for proctest.Pause(ctx, time.Second) {
		st, err := c.Client.Cluster.Status(ctx)
		if err != nil || st.GetRangesBelowTarget() > 0 || st.GetRangesWithoutLeader() > 0 {
			continue
		}
		nodes, err := c.Client.Cluster.Nodes(ctx)
		if err != nil {
			continue
		}
		least, most, alive := uint32(1<<31), uint32(0), 0
		var all []string
		for _, n := range nodes {
			if n.GetAlive() {
				alive++
				least, most = min(least, n.GetReplicas()), max(most, n.GetReplicas())
				all = append(all, fmt.Sprint(n.GetReplicas()))
			} else if n.GetRanges() > 1 { // the system range wants five nodes, and waits for one
				least = 0
			}
		}
		if alive == living && float64(most-least) <= max(0.05*float64(most), 3) {
			c.t.Logf("replicas: %s", strings.Join(all, ", "))
			return
		}
	}
	c.t.Fatal("the replicas are not spread")
}
