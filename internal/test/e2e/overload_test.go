//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/workload"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// overloadMemory is the --memory of each node.
const overloadMemory = 512 << 20

// Overloaded nodes reject requests with a remedy, lose no acknowledged write, stay within their
// memory budget and keep their leaders. The comparison "pressure" in bench/ has the goals for
// throughput and latency.
func TestOverload(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	c := &cluster{t: t, Cluster: proctest.NewCluster(t, localcluster.Options{
		Binary: binary, Dir: t.TempDir(), Nodes: 3, Memory: fmt.Sprintf("%dMiB", overloadMemory>>20),
	})}
	c.Form()
	// Else placement may move a leader, which looks like an election. It may do so right now, and
	// the command fails.
	poll.Until(t, 30*time.Second, "placement to move nothing", func(ctx context.Context) string {
		if _, err := c.Client.Cluster.Set(ctx, "balance", "off"); err != nil {
			return err.Error()
		}
		return ""
	})
	held := watchMemory(t, c)
	o := newOverload(c)
	elections := c.elections()
	peak := o.run("256 clients", workload.Load{Clients: 256, Duration: 2 * time.Second}).PerSecond()
	o.run("closed loop", workload.Load{Clients: 1024, Duration: 4 * time.Second})
	// With this many requests in flight, the last ones would wait longer than the permitted 250 ms.
	o.run("open loop", workload.Load{Clients: 3*256 + int(0.35*peak), Rate: 4 * peak, Duration: 4 * time.Second})
	if o.refused.Load() == 0 {
		t.Error("no request was rejected, so the nodes were not overloaded")
	}
	if n := c.elections() - elections; n != 0 {
		t.Errorf("the overload caused %d elections", n)
	}
	for _, cl := range o.clients {
		poll.Until(t, 10*time.Second, "a put after the overload", func(context.Context) error { return o.put(cl) })
	}
	for i, n := range c.Nodes {
		if peak := held[i].Load(); peak > overloadMemory+overhead {
			t.Errorf("node %d took %d MiB", n.Index, peak>>20)
		}
	}
	o.nothingLost()
	c.Healthy(len(c.Nodes))
}

// elections returns how often nodes have become leaders of ranges.
func (c *cluster) elections() (n int) {
	for _, node := range c.Nodes {
		n += strings.Count(node.LogTail(1<<20), `msg="leads range"`)
	}
	return n
}

// overload puts keys, each of them once. Its clients repeat nothing.
type overload struct {
	c       *cluster
	clients []*client.Client
	next    atomic.Int64
	refused atomic.Int64

	mu    sync.Mutex
	acked []string
}

func newOverload(c *cluster) *overload {
	o := &overload{c: c}
	for i := range 24 {
		o.clients = append(o.clients, c.NewClient(client.Options{
			Endpoints: []string{c.Nodes[i%len(c.Nodes)].Address}, RetryFor: -1,
		}))
	}
	return o
}

// run runs a load with puts.
func (o *overload) run(name string, l workload.Load) workload.Tally {
	o.c.t.Helper()
	l.Batch = 1
	l.Request = func(i int) workload.Request {
		cl := o.clients[i%len(o.clients)]
		return func(_ context.Context, _ *rand.Rand, n int) (int, error) {
			if err := o.put(cl); err != nil {
				return 0, err
			}
			return n, nil
		}
	}
	tally, err := l.Run(o.c.t.Context(), io.Discard)
	if err != nil {
		o.c.t.Fatal(err)
	}
	o.c.t.Logf("%s: %.0f puts a second, %d rejected, p99 %v",
		name, tally.PerSecond(), tally.Rejected, tally.Quantile(99))
	if tally.Errors > 0 {
		o.c.t.Errorf("%s: %d puts failed without being rejected, the first with: %v",
			name, tally.Errors, tally.FirstError)
	}
	return tally
}

func (o *overload) put(cl *client.Client) error {
	key := fmt.Sprintf("overload/%08d", o.next.Add(1))
	ctx, cancel := context.WithTimeout(o.c.t.Context(), 10*time.Second)
	defer cancel()
	_, err := cl.KV.Put(ctx, []byte(key), []byte("v"))
	if err == nil {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.acked = append(o.acked, key)
		return nil
	}
	var e *client.Error
	if errors.As(err, &e) && e.Reason == client.ReasonBusy {
		o.refused.Add(1)
		if e.Remedy == "" {
			o.c.t.Errorf("a refusal without a remedy: %v", err)
		}
	}
	return err
}

// nothingLost reads all acknowledged writes.
func (o *overload) nothingLost() {
	found := make(map[string]bool)
	for from := []byte("overload/"); ; {
		span := client.Between(from, []byte("overload0"))
		r, err := o.c.Client.KV.Range(poll.Context(o.c.t, 20*time.Second), span,
			client.RangeOptions{Limit: 5000, KeysOnly: true})
		if err != nil {
			o.c.t.Fatal(err)
		}
		for _, kv := range r.KVs {
			found[string(kv.Key)] = true
		}
		if !r.More {
			break
		}
		from = append(r.KVs[len(r.KVs)-1].Key, 0)
	}
	for _, key := range o.acked {
		if !found[key] {
			o.c.t.Fatalf("%s was acknowledged and is gone", key)
		}
	}
	o.c.t.Logf("%d puts were acknowledged, all are there; %d were refused", len(o.acked), o.refused.Load())
}
