//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// replicatedOn waits until every range has its replicas on exactly these nodes, and a leader.
func (c *cluster) replicatedOn(nodes ...uint64) {
	c.t.Helper()
	began := time.Now()
	poll.Until(c.t, time.Minute, fmt.Sprint("all ranges to be on nodes ", nodes), func(ctx context.Context) string {
		ranges, err := c.Client.Cluster.Ranges(ctx, "", "")
		if err != nil || len(ranges) == 0 || slices.ContainsFunc(ranges, func(r *almanacv1.RangeInfo) bool {
			// a chain has an order of its own
			return !slices.Equal(slices.Sorted(slices.Values(r.GetReplicas())), nodes) || r.GetLeader() == 0
		}) {
			return fmt.Sprint(ranges, err)
		}
		return ""
	})
	c.t.Logf("all ranges are on nodes %v after %v", nodes, time.Since(began).Round(time.Millisecond))
}

// TestClusterGrowsAndReplacesLostNode starts one node and lets two more join. The first node is
// then lost permanently, and a fourth replaces it. None of this needs an operator's command, and
// clients keep working throughout.
func TestClusterGrowsAndReplacesLostNode(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := layOut(t, 1, "--down-after", "10s")
	c.Form()
	ctx := poll.Context(t, 3*time.Minute)
	if _, err := c.Client.Events.CreateTopic(ctx, eventTopic,
		client.TopicOptions{IfNotExists: true, Partitions: 4}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Client.Events.Publish(ctx, eventTopic,
		client.NewEvent{MessageID: "later", Delay: time.Hour}); err != nil {
		t.Fatal(err)
	}
	c.put("first", "1")

	var through atomic.Pointer[client.Client]
	through.Store(c.Client)
	writing, stop := context.WithCancel(ctx)
	written := make(chan int)
	go func() {
		n := 0
		for writing.Err() == nil {
			_, err := through.Load().KV.Put(writing, fmt.Appendf(nil, "k%d", n), []byte("v"))
			switch {
			case err == nil:
				n++
			case writing.Err() == nil && client.ReasonOf(err) != client.ReasonUnknownOutcome: // its node was killed
				t.Errorf("put %d: %v", n, err)
			}
		}
		written <- n
	}()

	for range 2 {
		n, err := c.Add()
		if err != nil {
			t.Fatal(err)
		}
		c.Restart(n)
	}
	c.Client = c.NewClient(client.Options{Endpoints: strings.Split(c.Endpoints(), ",")})
	through.Store(c.Client)
	c.replicatedOn(1, 2, 3)
	c.Kill(c.Nodes[0], "lost for good")
	last, err := c.Add()
	if err != nil {
		t.Fatal(err)
	}
	c.Restart(last)
	c.replicatedOn(2, 3, 4)
	stop()
	n := <-written
	t.Logf("%d puts meanwhile", n)

	c.Kill(c.Nodes[1], "to need the others")
	c.has("first", "1", last)
	for i := range n {
		if kv, err := c.Client.KV.Get(ctx, fmt.Appendf(nil, "k%d", i)); err != nil || kv == nil {
			t.Fatalf("key %d of %d is %v, %v", i, n, kv, err)
		}
	}
	pending, err := c.Client.Events.Publish(ctx, eventTopic, client.NewEvent{MessageID: "later", Delay: time.Hour})
	if err != nil || !pending[0].Duplicate {
		t.Errorf("the event that waits was lost: %+v, %v", pending, err)
	}
}

// awaitEven waits until each node leads one of a topic's ranges, and has three of its replicas.
func (c *cluster) awaitEven(topic string) {
	c.t.Helper()
	poll.Until(c.t, 4*time.Minute, "an even spread of "+topic, func(ctx context.Context) error {
		ranges, err := c.Client.Cluster.Ranges(ctx, "", topic)
		if err != nil {
			return err
		}
		replicas, leaders := make(map[uint64]int), make(map[uint64]int)
		for _, r := range ranges {
			leaders[r.GetLeader()]++
			for _, node := range r.GetReplicas() {
				replicas[node]++
			}
		}
		for i := range uint64(len(c.Nodes)) {
			if replicas[i+1] != 3 || leaders[i+1] != 1 {
				return fmt.Errorf("the replicas are %v, and the leaders %v", replicas, leaders)
			}
		}
		return nil
	})
}

// A cluster grows from three nodes to six. Its busy topic must spread over all of them, without
// restarting the jobs that run meanwhile. An idle worker does not make a topic busy.
func TestBusyTopicGrowsWithItsCluster(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx, stop := context.WithCancel(t.Context())
	finish, finishJobs := context.WithCancel(ctx)
	jobs := &longJobs{c: c, finish: finish, runs: map[string]int{}}
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	defer finishJobs()
	for _, topic := range []string{"quiet1", "quiet2", "quiet3", "polled", "busy"} {
		c.succeed("topic", "create", topic, "--partitions", "24")
	}
	c.succeed("group", "create", "polled", "--group", "polled", "--shared")
	c.succeed("group", "create", "busy", "--group", "workers", "--shared")
	for i := range 48 {
		if _, err := c.Client.Events.Publish(ctx, "busy", client.NewEvent{MessageID: fmt.Sprint(i)}); err != nil {
			t.Fatal(err)
		}
	}
	workers.Go(func() { jobs.work(ctx, c.Client, "busy", "workers") })
	jobs.await(48)

	for range 3 {
		n, err := c.Add()
		if err != nil {
			t.Fatal(err)
		}
		c.Restart(n)
	}
	workers.Go(func() { jobs.poll(ctx, "polled") })
	workers.Go(func() {
		for proctest.Pause(ctx, 5*time.Second) {
			_, err := c.Client.Events.Publish(ctx, "busy", slices.Repeat([]client.NewEvent{{Delay: time.Hour}}, 100)...)
			if err != nil && ctx.Err() == nil {
				t.Errorf("publish: %v", err)
			}
		}
	})
	c.awaitEven("busy")
	if ranges, err := c.Client.Cluster.Ranges(ctx, "", "polled"); len(ranges) != 3 {
		t.Errorf("the idle topic has %d ranges (%v)", len(ranges), err)
	}
}
