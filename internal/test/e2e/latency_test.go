//go:build e2e

package e2e

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var latencyMiB = flag.Int("latency-mib", 0, "how much data moves to another node in TestPutLatency; 0 skips it")

// interval is a time from begin to end.
type interval struct{ begin, end time.Time }

func (s interval) took() time.Duration { return s.end.Sub(s.begin) }

// putLog has clients put keys, and records when each put was under way.
type putLog struct {
	t    *testing.T
	mu   sync.Mutex
	puts []interval
}

func latencyKey(i int) []byte { return fmt.Appendf(nil, "%06d", i) }

func (l *putLog) put(ctx context.Context, kv *client.KV, seed uint64) {
	var mine []interval
	for random := rand.New(rand.NewPCG(seed, 0)); ctx.Err() == nil; {
		s := interval{begin: time.Now()}
		_, err := kv.Put(ctx, latencyKey(random.IntN(1_000_000)), make([]byte, 256))
		s.end = time.Now()
		if err == nil {
			mine = append(mine, s)
		} else if ctx.Err() == nil {
			l.t.Errorf("put: %v", err)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.puts = append(l.puts, mine...)
}

// report logs the latencies of all puts that were under way during some intervals, and the longest
// time there without an answer.
func (l *putLog) report(what string, during []interval) {
	var took []time.Duration
	var length, gap time.Duration
	for _, s := range during {
		length += s.took()
		ends := []time.Time{s.begin, s.end}
		for _, p := range l.puts {
			if p.begin.Before(s.end) && p.end.After(s.begin) {
				took = append(took, p.took())
				if p.end.Before(s.end) {
					ends = append(ends, p.end)
				}
			}
		}
		slices.SortFunc(ends, time.Time.Compare)
		for i := range ends[1:] {
			gap = max(gap, ends[i+1].Sub(ends[i]))
		}
	}
	slices.Sort(took)
	ms := func(d time.Duration) float64 { return d.Seconds() * 1000 }
	at := func(q float64) float64 { return ms(took[int(q*float64(len(took)-1))]) }
	l.t.Logf("%-32s %6.2f s, %6d puts: p50 %6.1f ms, p99 %6.1f ms, longest %6.1f ms; longest gap %6.1f ms",
		what, length.Seconds(), len(took), at(0.5), at(0.99), at(1), ms(gap))
}

// TestPutLatency logs the put latency of 64 clients while leaders change, a range splits and
// replicas move. Latency depends on the machine, so it also logs the quiet periods in between as a
// baseline.
func TestPutLatency(t *testing.T) {
	tier.NeedProcesses(t)
	if *latencyMiB == 0 {
		t.Skip("takes some minutes; run with -latency-mib 256 on a machine that does nothing else")
	}
	c := start(t, 3)
	ctx := poll.Context(t, 9*time.Minute)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	set := func(name, value string) {
		_, err := c.Client.Cluster.Set(ctx, name, value)
		must(err)
	}
	set("balance", "off")
	must(c.fill(ctx, "cold", *latencyMiB))
	_, err := c.Client.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{Name: "busy", IfNotExists: true})
	must(err)
	busy, err := c.Client.Cluster.RangeOf(ctx, "busy", latencyKey(0))
	must(err)
	l := &putLog{t: t}
	writing, stop := context.WithCancel(ctx)
	defer stop()
	var clients sync.WaitGroup
	for seed := range uint64(64) {
		clients.Go(func() { l.put(writing, c.Client.WithKeyspace("busy"), seed) })
	}
	times := func(n int, do func(i int)) (all []interval) {
		for i := range n {
			proctest.Pause(ctx, 500*time.Millisecond)
			s := interval{begin: time.Now()}
			do(i)
			s.end = time.Now()
			all = append(all, s)
		}
		return all
	}
	quiet := func(int) { proctest.Pause(ctx, 200*time.Millisecond) }
	transfer := func(id uint64) func(int) {
		return func(i int) { must(c.Client.Cluster.TransferLeader(ctx, id, uint64(i%3+1))) }
	}
	phases := []struct {
		name   string
		during []interval
	}{
		{"quiet", times(10, quiet)},
		{"transfers of the range", times(10, transfer(busy.GetRangeId()))},
		{"quiet", times(10, quiet)},
		{"transfers of the system range", times(10, transfer(1))},
		{"quiet", times(10, quiet)},
		{"splits", times(10, func(i int) {
			_, err := c.Client.Cluster.Split(ctx,
				&almanacv1.SplitRequest{Keyspace: "busy", Key: latencyKey(900_000 - 50_000*i)})
			must(err)
		})},
		{"quiet", times(10, quiet)},
		{"a fourth node joins", times(1, func(int) {
			n, err := c.Add()
			must(err)
			c.Restart(n)
			c.Healthy(4)
		})},
		{"quiet with four nodes", times(10, quiet)},
		{"replicas move to the fourth", times(1, func(int) {
			set("balance", "on")
			c.spread(ctx, 4)
		})},
		{"quiet with four nodes", times(10, quiet)},
	}
	stop()
	clients.Wait()
	for _, p := range phases {
		l.report(p.name, p.during)
	}
}

// fill makes a keyspace of 32 ranges with so much data.
func (c *cluster) fill(ctx context.Context, keyspace string, mib int) error {
	if _, err := c.Client.Keyspaces.Create(ctx,
		&almanacv1.KeyspacesCreateRequest{Name: keyspace, IfNotExists: true, Ranges: 32}); err != nil {
		return err
	}
	kv := c.Client.WithKeyspace(keyspace)
	errs := make(chan error)
	for i := range 16 {
		go func() {
			value, random := make([]byte, 64<<10), rand.NewChaCha8([32]byte{byte(i)})
			var err error
			for n := 0; n < mib && err == nil; n++ {
				_, _ = random.Read(value)
				_, err = kv.Put(ctx, value[:16], value)
			}
			errs <- err
		}()
	}
	var err error
	for range 16 {
		if e := <-errs; e != nil {
			err = e
		}
	}
	return err
}
