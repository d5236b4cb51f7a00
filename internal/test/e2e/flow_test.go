//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// limitedJobs counts the jobs of a group that have started, and those that run at a time.
type limitedJobs struct {
	mu            sync.Mutex
	starts        int
	running, most int
}

func (l *limitedJobs) handle(ctx context.Context, _ *client.Event) error {
	l.mu.Lock()
	l.starts, l.running, l.most = l.starts+1, l.running+1, max(l.most, l.running+1)
	l.mu.Unlock()
	proctest.Pause(ctx, 20*time.Millisecond)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running--
	return nil
}

func (l *limitedJobs) started() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.starts
}

// Three workers share a rate of 100 in one group, and one job at a time in another. The events are
// in eight partitions of three ranges. The first range is split, and every node is restarted.
func TestGroupLimitsHoldThroughRollingRestart(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx, stop := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	run := func(args ...string) {
		if a := c.cli(args...); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	run("topic", "create", "t", "--partitions", "8", "--replicas", "3")
	run("group", "create", "t", "--group", "rate", "--rate-events", "100")
	run("group", "create", "t", "--group", "single", "--max-in-flight", "1")
	events := make([]client.NewEvent, 5000)
	for i := range events {
		events[i].OrderingKey = fmt.Append(nil, i)
	}
	for range tier.Size(t, 2, 4) {
		if _, err := c.Client.Events.Publish(ctx, "t", events...); err != nil {
			t.Fatal(err)
		}
	}
	var rate, single limitedJobs
	began := time.Now()
	for range 3 {
		cl := c.NewClient(client.Options{})
		for group, jobs := range map[string]*limitedJobs{"rate": &rate, "single": &single} {
			o := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: "t", Group: group}, Concurrency: 8}
			workers.Go(func() {
				if err := cl.Events.Work(ctx, o, jobs.handle); err != nil {
					t.Error(err)
				}
			})
		}
	}
	progress := func() {
		n, m := rate.started(), single.started()
		poll.Until(t, 30*time.Second, "both groups to make progress", func(context.Context) string {
			if rate.started() < n+100 || single.started() < m+16 {
				return fmt.Sprintf("%d and %d jobs have started", rate.started()-n, single.started()-m)
			}
			return ""
		})
	}
	// The handlers start a varying time after their events were sent, so the bound counts from the
	// start of the workers.
	checkRate := func() {
		if n, seconds := rate.started(), time.Since(began).Seconds(); float64(n) > 100*(seconds+1) {
			t.Errorf("%d jobs have started in %.1f s", n, seconds)
		}
	}
	progress()
	before, seconds := rate.started(), tier.Size(t, 4, 60)
	proctest.Pause(ctx, time.Duration(seconds)*time.Second)
	n := rate.started() - before
	t.Logf("%d jobs have started in %d s; the other group has started %d", n, seconds, single.started())
	if checkRate(); seconds == 60 && (n < 5400 || n > 6100) {
		t.Errorf("%d jobs have started in a minute", n)
	}
	run("cluster", "split", "--topic", "t", "--partition", "1")
	for _, node := range c.Nodes {
		c.Terminate(node)
		c.Healthy(2)
		c.Restart(node)
		c.Healthy(3)
		checkRate()
	}
	progress()
	stop()
	workers.Wait()
	if checkRate(); single.most != 1 {
		t.Errorf("%d jobs have run at a time", single.most)
	}
}
