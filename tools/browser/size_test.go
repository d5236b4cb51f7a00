package browser

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

var (
	pending = flag.Int("pending", 0, "number of pending events in the largest topic of TestSize")
	topics  = flag.Int("topics", 100, "number of topics in TestSize")
	ranges  = flag.Int("ranges", 0, "number of keyspace ranges in TestSize, 1,000 per keyspace; they use "+
		"chain replication, which is cheap while idle")
)

// TestSize reports page load times, and the CPU cost of viewers, in a cluster with very many events
// and topics. It is skipped unless -pending is set.
func TestSize(t *testing.T) {
	if *pending == 0 {
		t.Skip("the flag -pending is not set")
	}
	browser, c := installed(t), cluster(t)
	api, ctx := c.NewClient(client.Options{}), poll.Context(t, 20*time.Minute)
	var all sync.WaitGroup
	var made atomic.Int64
	for range 16 {
		all.Go(func() {
			for n := made.Add(1); n <= int64(*topics) && ctx.Err() == nil; n = made.Add(1) {
				if _, err := api.Events.CreateTopic(ctx, fmt.Sprintf("topic-%04d", n),
					client.TopicOptions{Partitions: 1, IfNotExists: true}); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
	for n := 0; n < *ranges; n += 1000 {
		space := almanacv1.KeyspacesCreateRequest{
			Name: fmt.Sprintf("space-%d", n/1000), Ranges: uint32(min(1000, *ranges-n)), Protocol: "chain",
			IfNotExists: true,
		}
		if _, err := api.Keyspaces.Create(ctx, &space); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("created %d topics and %d keyspace ranges", *topics, *ranges)
	if _, err := api.Events.CreateTopic(ctx, "large", client.TopicOptions{Partitions: 8}); err != nil {
		t.Fatal(err)
	}
	begun, published := time.Now(), atomic.Int64{}
	for range 16 {
		all.Go(func() {
			events := make([]client.NewEvent, 1000)
			for n := published.Add(1000); n <= int64(*pending) && ctx.Err() == nil; n = published.Add(1000) {
				for i := range events {
					events[i] = client.NewEvent{
						Payload: make([]byte, 200), Delay: time.Hour + time.Duration(n+int64(i))*(time.Hour/100_000),
					}
				}
				if _, err := api.Events.Publish(ctx, "large", events...); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
	t.Logf("%d events after %v", *pending, time.Since(begun).Round(time.Second))
	writes := func() int64 {
		until, done := time.Now().Add(5*time.Second), atomic.Int64{}
		for i := range 32 {
			all.Go(func() {
				for time.Now().Before(until) {
					if _, err := api.KV.Put(ctx, fmt.Appendf(nil, "k%d", i), []byte("v")); err == nil {
						done.Add(1)
					}
				}
			})
		}
		all.Wait()
		return done.Load() / 5
	}
	alone := writes()
	// busy returns the CPU use of all nodes while watch runs, as a percentage of one core.
	busy := func(watch func(context.Context)) float64 {
		before := cpuSeconds(t, c)
		watching, stop := context.WithTimeout(ctx, 20*time.Second)
		defer stop()
		watch(watching)
		<-watching.Done()
		all.Wait()
		return (cpuSeconds(t, c) - before) * 100 / 20
	}
	for _, viewers := range []int{0, 1, 10} {
		cost := busy(func(watching context.Context) {
			for range viewers {
				all.Go(func() {
					for tick := time.NewTicker(2 * time.Second); watching.Err() == nil; <-tick.C {
						if _, err := api.Cluster.Overview(ctx); err != nil {
							t.Error(err)
						}
					}
				})
			}
		})
		t.Logf("%d viewers: nodes use %.1f %% of a core", viewers, cost)
	}
	w := open(t, browser, c.Nodes[0])
	w.do("the window", chromedp.EmulateViewport(1280, 900))
	for _, page := range []struct{ path, selector, text string }{
		{"/ui/topic?name=large", "svg[role=slider]", "pending"}, {"/ui/topic?name=large", "#about", "pending events"},
		{"/", "#topics", "large"},
		{"/ui/topics", "#topics", "topic-0001"}, {"/ui/nodes", "#ranges", "large"}, {"/ui/keys", "#keys", "k1"},
	} {
		begun := time.Now()
		w.goTo(page.path)
		w.shows(page.selector, page.text)
		whole := time.Since(begun)
		paint, err := chromedp.Run(w.ctx,
			chromedp.Evaluate[float64](`performance.getEntriesByName("first-contentful-paint")[0]?.startTime ?? -1`))
		t.Logf("%s: first paint after %.0f ms, %s after %v, %v",
			page.path, paint, page.selector, whole.Round(time.Millisecond), err)
	}
	var tabs []context.Context
	for i := range 6 {
		tab, cancel := chromedp.NewContext(w.ctx)
		defer cancel()
		tabs = append(tabs, tab)
		if err := chromedp.Do(tab, chromedp.Navigate(
			"http://"+c.Nodes[0].HTTP+[]string{"/", "/ui/topic?name=large", "/ui/nodes"}[i%3])); err != nil {
			t.Error(err)
		}
	}
	w.goTo("/ui/topics")
	w.shows("#topics", "topic-0001")
	t.Logf("%d tabs are open: nodes use %.1f %% of a core", len(tabs)+1, busy(func(context.Context) {}))
	t.Logf("%d writes a second, and %d before", writes(), alone)
	w.checkNoBrowserErrors()
}

// cpuSeconds returns the total CPU time of all nodes, in seconds.
func cpuSeconds(t *testing.T, c *proctest.Cluster) (sum float64) {
	for _, n := range c.Nodes {
		r, err := http.Get("http://" + n.HTTP + "/metrics")
		if err != nil {
			t.Fatal(err)
		}
		for lines := bufio.NewScanner(r.Body); lines.Scan(); {
			var seconds float64
			if name, value, _ := strings.Cut(lines.Text(), " "); name == "process_cpu_seconds_total" {
				_, _ = fmt.Sscan(value, &seconds)
				sum += seconds
			}
		}
		_ = r.Body.Close()
	}
	return sum
}
