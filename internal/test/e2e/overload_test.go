package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/lab/load"
	"github.com/almanacdb/almanac/internal/lab/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// overloadMemory is the --memory of each node.
const overloadMemory = 512 << 20

// Under overload, nodes refuse what they cannot do. They keep most of their peak rate, answer
// soon, and say in refusals what to do. They lose nothing that was acknowledged, stay within
// their memory, and cause no election. Afterwards they are as fast as before. The limits are
// generous, because the test runs on small, shared machines.
func TestOverload(t *testing.T) {
	needE2E(t)
	c := &cluster{t: t, Cluster: proctest.LayOut(t, localcluster.Options{
		Binary: binary, Dir: t.TempDir(), Nodes: 3, Memory: fmt.Sprintf("%dMiB", overloadMemory>>20),
	})}
	c.Form()
	// Else placement may move a leader, which looks like an election. It may do so right now, and the command fails.
	poll.Until(t, 30*time.Second, "placement to move nothing", func(ctx context.Context) string {
		if _, err := c.Client.Cluster.Set(ctx, "balance", "off"); err != nil {
			return err.Error()
		}
		return ""
	})
	held := watchMemory(t, c)
	o := newOverload(c)
	quiet := o.alone()
	// Other programs may hold the processors for a moment, which looks like a fault of the nodes. A fault would show each time.
	for tries := 1; ; tries++ {
		wrong := o.strain()
		if len(wrong) == 0 {
			break
		}
		if t.Log(wrong); tries == 3 {
			t.Errorf("under overload: %v", wrong)
			break
		}
	}
	poll.Until(t, 10*time.Second, fmt.Sprintf("latency to be as before, %v", quiet), func(context.Context) string {
		if now := o.alone(); now > 3*quiet+10*time.Millisecond {
			return now.String()
		}
		return ""
	})
	for i, n := range c.Nodes {
		if peak := held[i].Load(); peak > overloadMemory+overhead {
			t.Errorf("node %d took %d MiB", n.Index, peak>>20)
		}
	}
	o.nothingLost()
	c.Healthy(len(c.Nodes))
}

// strain puts more load on the nodes than they can bear, and returns what was wrong meanwhile.
func (o *overload) strain() (wrong []string) {
	o.c.t.Helper()
	elections, refused := o.c.elections(), o.refused.Load()
	var peak float64
	for _, clients := range []int{64, 128, 256} {
		peak = max(peak, o.run(fmt.Sprintf("%d clients", clients), load.Load{Clients: clients, Duration: 2 * time.Second}).PerSecond())
	}
	closed, late := o.over("closed loop", load.Load{Clients: 1024})
	// This many requests are outstanding, so the last ones would wait longer than the 250 ms
	// that are allowed.
	open, later := o.over("open loop", load.Load{Clients: 3*256 + int(0.35*peak), Rate: 4 * peak})
	// Other programs may use the machine too, so measure the peak again now.
	peak = min(peak, o.run("256 clients, afterwards", load.Load{Clients: 256, Duration: 2 * time.Second}).PerSecond())
	if closed < peak/2 || open < peak/3 { // refusing thousands of requests is work too, for clients and nodes
		wrong = append(wrong, fmt.Sprintf("of a peak of %.0f puts a second, %.0f are left in a closed loop and %.0f in an open one", peak, closed, open))
	}
	if p99 := max(late, later); p99 > 3*time.Second {
		wrong = append(wrong, fmt.Sprintf("p99 of what was answered is %v", p99))
	}
	if o.refused.Load() == refused {
		wrong = append(wrong, "nothing was refused: that was no overload")
	}
	if n := o.c.elections() - elections; n != 0 {
		wrong = append(wrong, fmt.Sprintf("%d elections", n))
	}
	return wrong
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
	took  []time.Duration // latencies of the current run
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
func (o *overload) run(name string, l load.Load) load.Tally {
	o.c.t.Helper()
	o.took = o.took[:0]
	l.Batch = 1
	l.Request = func(i int) load.Request {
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
	o.c.t.Logf("%s: %.0f puts a second, %d refused, %d errors, p50 %v, p99 %v, from schedule p99 %v",
		name, tally.PerSecond(), tally.Refused, tally.Errors, o.answered(50), o.answered(99), tally.Quantile(99))
	return tally
}

// over runs a load that is too high for the nodes. It returns the puts per second, and the 99th percentile of their latencies.
func (o *overload) over(name string, l load.Load) (perSecond float64, p99 time.Duration) {
	o.c.t.Helper()
	l.Duration = 4 * time.Second
	tally := o.run(name, l)
	if tally.Errors > 0 {
		o.c.t.Errorf("%s: %d failed that were not refused, the first one: %v", name, tally.Errors, tally.FirstError)
	}
	return tally.PerSecond(), o.answered(99)
}

func (o *overload) put(cl *client.Client) error {
	key := fmt.Sprintf("overload/%08d", o.next.Add(1))
	ctx, cancel := context.WithTimeout(o.c.t.Context(), 10*time.Second)
	defer cancel()
	began := time.Now()
	_, err := cl.KV.Put(ctx, []byte(key), []byte("v"))
	took := time.Since(began)
	if err == nil {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.acked, o.took = append(o.acked, key), append(o.took, took)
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

// answered returns the latency that the given percentage of the last run's answers did not
// exceed.
func (o *overload) answered(percent int) time.Duration {
	if len(o.took) == 0 {
		return 0
	}
	slices.Sort(o.took)
	return o.took[min(len(o.took)*percent/100, len(o.took)-1)]
}

// alone returns the median latency of a few puts, one after the other.
func (o *overload) alone() time.Duration {
	o.took = o.took[:0]
	for i := range 30 {
		if err := o.put(o.clients[i%len(o.clients)]); err != nil {
			o.c.t.Logf("a put with nothing else to do: %v", err)
			return time.Minute
		}
	}
	return o.answered(50)
}

// nothingLost reads all acknowledged writes.
func (o *overload) nothingLost() {
	found := make(map[string]bool)
	for from := []byte("overload/"); ; {
		span := client.Between(from, []byte("overload0"))
		r, err := o.c.Client.KV.Range(poll.Context(o.c.t, 20*time.Second), span, client.RangeOptions{Limit: 5000, KeysOnly: true})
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
