//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// put writes a new key through any node, within the time of an election. If the outcome is
// unknown, because the node was killed, put writes again.
func (c *cluster) put(key, value string) {
	c.t.Helper()
	ctx := poll.Context(c.t, 20*time.Second)
	for {
		_, err := c.Client.KV.Put(ctx, []byte(key), []byte(value))
		if err == nil {
			return
		}
		if client.ReasonOf(err) != client.ReasonUnknownOutcome {
			c.t.Fatalf("put %s: %v", key, err)
		}
		c.t.Logf("put %s: %v", key, err)
	}
}

// has checks the value of a key at each of the nodes.
func (c *cluster) has(key, value string, nodes ...*localcluster.Node) {
	c.t.Helper()
	for _, n := range nodes {
		cl := c.NewClient(client.Options{Endpoints: []string{n.Address}})
		kv, err := cl.KV.Get(poll.Context(c.t, 20*time.Second), []byte(key))
		if err != nil || kv == nil || string(kv.Value) != value {
			c.t.Errorf("node %d: %s is %v (%v), want %q", n.Index, key, kv, err, value)
		}
		_ = cl.Close()
	}
}

// TestRestartInAnyOrder checks that any two of three nodes serve requests after a restart, however
// they were stopped, and that the third can start at any time. A chain may wait for the third node
// if neither of the others is certain to have all data.
func TestRestartInAnyOrder(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	c.put("round", "0")
	for round, order := range [][3]int{{0, 1, 2}, {2, 0, 1}, {1, 2, 0}} {
		how := "SIGTERM"
		if round%2 == 1 {
			how = "kill -9"
			c.KillAll()
		} else {
			c.StopAll(poll.Context(t, 20*time.Second))
		}
		for _, n := range c.Nodes {
			if n.Running() || n.AcceptsConnections() {
				t.Fatalf("node %d still runs", n.Index)
			}
		}
		first, second, third := c.Nodes[order[0]], c.Nodes[order[1]], c.Nodes[order[2]]
		c.Restart(first)
		c.AwaitListening(first)
		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		alone := c.NewClient(client.Options{Endpoints: []string{first.Address}})
		if _, err := alone.KV.Put(ctx, []byte("alone"), nil); client.ReasonOf(err) != client.ReasonDeadline {
			t.Errorf("a write with one of three nodes: %v", err)
		}
		cancel()
		began := time.Now()
		c.Restart(second)
		if *proctest.Protocol == "chain" {
			c.Restart(third)
		}
		c.put("two", fmt.Sprint(round))
		took := time.Since(began)
		c.has("round", fmt.Sprint(round), first, second)
		if !third.Running() {
			c.Restart(third)
		}
		c.Healthy(3)
		c.has("two", fmt.Sprint(round), third)
		c.put("round", fmt.Sprint(round+1))
		t.Logf("all stopped by %s, started in order %d, %d, %d: first write %v after the second node's start",
			how, first.Index, second.Index, third.Index, took.Round(time.Millisecond))
	}
}

// TestSingleNode checks that a single node forms a cluster and restarts without any other node.
func TestSingleNode(t *testing.T) {
	t.Parallel()
	c := start(t, 1)
	n := c.Nodes[0]
	c.put("a", "1")
	if _, err := c.Client.Events.CreateTopic(poll.Context(t, 10*time.Second), eventTopic,
		client.TopicOptions{IfNotExists: true}); err != nil {
		t.Fatal(err)
	}
	ctx := poll.Context(t, 30*time.Second)
	published, err := c.Client.Events.Publish(ctx, eventTopic,
		client.NewEvent{MessageID: "later", Delay: 4 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("SIGTERM took %v", c.Terminate(n).Round(time.Millisecond))
	began := time.Now()
	c.Restart(n)
	c.put("b", "2")
	t.Logf("first write %v after the restart", time.Since(began).Round(time.Millisecond))
	c.Kill(n, "the only one")
	began = time.Now()
	c.Restart(n)
	c.put("c", "3")
	t.Logf("first write %v after the restart", time.Since(began).Round(time.Millisecond))
	for key, value := range map[string]string{"a": "1", "b": "2", "c": "3"} {
		c.has(key, value, n)
	}
	sub, err := c.Client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: eventTopic, Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	e, err := sub.Next(ctx)
	if err != nil || e.Position != published[0].Position || e.Lateness() < 0 {
		t.Fatalf("got %+v, %v", e, err)
	}
	if err := sub.Ack(e); err != nil {
		t.Fatal(err)
	}
	if err := sub.Close(ctx); err != nil {
		t.Fatal(err)
	}
	// A single node has no other node to hand over to, and it ignores --join.
	c.Terminate(n)
	c.runWithJoin(n, "127.0.0.1:1")
}

// runWithJoin runs a node that has data with another --join and checks its data.
func (c *cluster) runWithJoin(n *localcluster.Node, join string) {
	c.t.Helper()
	cmd := exec.Command(binary, "start", "--data-dir", n.Dir, "--listen", n.Address, "--peer", n.Peer, "--http", n.HTTP,
		"--memory", "512MiB", "--join", join)
	cmd.SysProcAttr = localcluster.Attributes()
	if err := cmd.Start(); err != nil {
		c.t.Fatal(err)
	}
	c.has("a", "1", n)
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		c.t.Error(err)
	}
	if err := cmd.Wait(); err != nil {
		c.t.Errorf("after SIGTERM: %v", err)
	}
}

// TestBootstrapWithConcurrentInitAndLateNodes sends init to all nodes concurrently and repeatedly,
// while one node is down. It also starts nodes after the bootstrap.
func TestBootstrapWithConcurrentInitAndLateNodes(t *testing.T) {
	t.Parallel()
	c := layOut(t, 3)
	sorted := slices.Clone(c.Nodes)
	slices.SortFunc(sorted, func(a, b *localcluster.Node) int { return strings.Compare(a.Peer, b.Peer) })
	late := sorted[2]
	here := []*localcluster.Node{sorted[0], sorted[1]}
	c.Restart(here[1]) // the node that does not decide about the cluster
	c.AwaitListening(here[1])
	a := run(t, 30*time.Second, "", binary, "--endpoints", here[1].Address, "--request-timeout", "3s", "init")
	if a.code == 0 {
		t.Fatalf("init with one of three nodes: %+v", a)
	}
	t.Logf("init with one of three nodes: exit %d after %v: %s", a.code, a.took.Round(time.Millisecond), a.err)
	if a := run(t, 30*time.Second, "", binary, "--endpoints", here[1].Address, "--request-timeout", "3s", "kv", "get",
		"k"); a.code == 0 {
		t.Errorf("a node without a cluster answers a read: %+v", a)
	}
	c.Restart(here[0])
	c.AwaitListening(here...)
	ids := c.initAll(here)
	c.Healthy(2)
	c.put("before", "1")
	c.has("before", "1", here...)

	c.Restart(late)
	c.Healthy(3)
	poll.Until(t, 20*time.Second, "the late node's replicas", func(ctx context.Context) string {
		nodes, err := c.Client.Cluster.Nodes(ctx)
		if err != nil {
			return err.Error()
		}
		for _, n := range nodes {
			if n.GetAddress() == late.Address && n.GetReplicas() == 2 {
				return ""
			}
		}
		return fmt.Sprint(nodes)
	})
	c.replicatedOn(1, 2, 3)
	c.has("before", "1", late)
	c.Kill(here[0], "so that the late one is needed") // now the late node is part of the majority
	c.put("after", "2")
	c.Restart(here[0])
	c.Healthy(3)
	again := c.initAll(c.Nodes)
	if again != ids {
		t.Errorf("init again: cluster %s, was %s", again, ids)
	}
	c.fourth(ids)
}

// initAll sends several inits to all nodes at once. It returns the only cluster id in their
// answers.
func (c *cluster) initAll(nodes []*localcluster.Node) string {
	c.t.Helper()
	ctx := poll.Context(c.t, 30*time.Second)
	var all sync.WaitGroup
	var mu sync.Mutex
	seen := map[string]int{}
	for _, n := range nodes {
		for range 3 {
			cl := c.NewClient(client.Options{Endpoints: []string{n.Address}})
			all.Go(func() {
				r, err := cl.Cluster.Init(ctx)
				if err != nil {
					c.t.Errorf("init at node %d: %v", n.Index, err)
				}
				mu.Lock()
				seen[r.GetClusterId()]++
				mu.Unlock()
			})
		}
	}
	all.Wait()
	if len(seen) != 1 {
		c.t.Fatalf("init answered with clusters %v", seen)
	}
	for id := range seen {
		return id
	}
	return ""
}

// fourth adds a node to the cluster of three.
func (c *cluster) fourth(cluster string) {
	c.t.Helper()
	n, err := c.Add()
	if err != nil {
		c.t.Fatal(err)
	}
	c.Restart(n)
	c.Healthy(4)
	c.has("before", "1", n)
	c.has("after", "2", n)
	one := c.NewClient(client.Options{Endpoints: []string{n.Address}})
	s, err := one.Cluster.Status(poll.Context(c.t, 10*time.Second))
	if err != nil || s.GetClusterId() != cluster || s.GetNode().GetNodeId() != 4 {
		c.t.Errorf("the fourth node's status: %v, %v", s, err)
	}
	if r, err := one.Cluster.Init(poll.Context(c.t, 10*time.Second)); err != nil || r.GetClusterId() != cluster {
		c.t.Errorf("init at the fourth node: %v, %v", r, err)
	}
	if _, err := one.KV.Put(poll.Context(c.t, 10*time.Second), []byte("through four"), []byte("4")); err != nil {
		c.t.Error(err)
	}
	if _, err := one.Events.CreateTopic(poll.Context(c.t, 20*time.Second), "four",
		client.TopicOptions{IfNotExists: true, Partitions: 4, Replicas: 4}); err != nil {
		c.t.Errorf("a topic with a replica on every node: %v", err)
	}
	c.Kill(n, "the fourth")
	c.has("through four", "4", c.Nodes[:3]...)
	c.Restart(n)
	c.Healthy(4)
	c.has("through four", "4", n)
}
