//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestChainSurvivesKillOfEachReplica kills the replicas of a chain one at a time, and then all at
// once. The chain continues without the killed replica, lets it rejoin, and loses no write. Every
// replica returns the newest value.
func TestChainSurvivesKillOfEachReplica(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	if a := c.cli("keyspace", "create", "k", "--protocol", "chain"); a.code != 0 || !strings.Contains(a.out, "chain") {
		t.Fatalf("%s%s", a.out, a.err)
	}
	put := func(key, value string) {
		t.Helper()
		if a := c.cli("kv", "put", key, value, "--keyspace", "k"); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	read := func(key, value string) {
		t.Helper()
		for _, n := range c.Nodes {
			if !n.AcceptsConnections() {
				continue
			}
			if a := run(t, time.Minute, "", binary, "kv", "get", key, "--value-only", "--keyspace", "k", "--endpoints",
				n.Address); strings.TrimSpace(a.out) != value {
				t.Errorf("node %d returns %q for %s=%s: %s", n.Index, a.out, key, value, a.err)
			}
		}
	}
	put("a", "0")
	read("a", "0")
	for i, n := range c.Nodes {
		c.Kill(n, "the chain goes on without it")
		put("a", fmt.Sprint(i+1))
		read("a", fmt.Sprint(i+1))
		c.Restart(n)
		c.Healthy(3)
		c.whole("k", "")
		read("a", fmt.Sprint(i+1))
	}
	put("b", "last")
	for _, n := range c.Nodes {
		c.Kill(n, "all lose their power")
	}
	for _, n := range c.Nodes {
		c.Restart(n)
	}
	c.Healthy(3)
	c.whole("k", "")
	read("a", "3")
	read("b", "last")
	for _, node := range []string{"1", "2", "3"} {
		a := c.cli("kv", "get", "b", "--keyspace", "k", "--from", node, "--explain", "-o", "json")
		if !strings.Contains(a.out, `"value":"last"`) || !strings.Contains(a.out, `"node_id":`+node+`,"path":"`) {
			t.Errorf("a read from node %s: %s%s", node, a.out, a.err)
		}
	}
	if a := c.cli("cluster", "split", "b", "--keyspace", "k"); a.code != 0 {
		t.Error(a.err)
	}
	put("b", "after the split")
	read("a", "3")
	read("b", "after the split")
	for _, args := range [][]string{
		{"cluster", "transfer-leader", "3", "1"}, {"cluster", "transfer-leader", "3", "2"},
	} {
		if a := c.cli(args...); a.code == 0 || !strings.Contains(a.err, "is a chain") {
			t.Errorf("%v: %s%s", args, a.out, a.err)
		}
	}
}

// TestChainSurvivesLossOfTailAndMiddle kills the tail and then the middle of a chain of three. The
// head continues alone, and both replicas catch up when they return. Two additional nodes preserve
// the quorum of the system range, which reconfigures the chain.
func TestChainSurvivesLossOfTailAndMiddle(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 5)
	if a := c.cli("keyspace", "create", "k", "--protocol", "chain", "--replicas", "3"); a.code != 0 {
		t.Fatal(a.err)
	}
	c.whole("k", "")
	path := c.path("k")
	if len(path) != 3 {
		t.Fatalf("%d replicas serve", len(path))
	}
	written := 0
	write := func() {
		t.Helper()
		for range 20 {
			written++
			if a := c.cli("kv", "put", fmt.Sprint("key", written), fmt.Sprint(written), "--keyspace",
				"k"); a.code != 0 {
				t.Fatal(a.err)
			}
		}
	}
	read := func(nodes ...*localcluster.Node) {
		t.Helper()
		for _, n := range nodes {
			a := run(t, time.Minute, "", binary, "kv", "get", "key", "kez", "--limit", "1000", "--value-only",
				"--keyspace", "k", "--endpoints", n.Address)
			if got := len(strings.Fields(a.out)); got != written {
				t.Errorf("node %d returns %d of %d keys: %s", n.Index, got, written, a.err)
			}
		}
	}
	write()
	read(path...)
	for _, n := range []*localcluster.Node{path[2], path[1]} {
		c.Kill(n, "the others go on without it")
		write()
	}
	read(path[0])
	if left := c.path("k"); len(left) != 1 || left[0] != path[0] {
		t.Errorf("%d replicas serve, not only the head", len(left))
	}
	c.Restart(path[1])
	c.Restart(path[2])
	c.whole("k", "")
	write()
	read(path...)
	if back := c.path("k"); len(back) != 3 {
		t.Errorf("%d replicas serve at the end", len(back))
	}
}

// path returns the nodes whose replicas of a keyspace's only chain serve, from head to tail.
func (c *cluster) path(keyspace string) (path []*localcluster.Node) {
	c.t.Helper()
	ctx := poll.Context(c.t, 20*time.Second)
	chains, err := c.Client.Cluster.Chains(ctx, 0, keyspace, "")
	if err != nil || len(chains) != 1 {
		c.t.Fatalf("%d chains, %v", len(chains), err)
	}
	nodes, err := c.Client.Cluster.Nodes(ctx)
	if err != nil {
		c.t.Fatal(err)
	}
	for _, m := range chains[0].GetMembers() {
		for _, n := range nodes {
			if n.GetNodeId() == m.GetNodeId() && m.GetRole() == "serving" {
				path = append(path, c.At(n.GetAddress()))
			}
		}
	}
	return path
}

// whole waits until each range of a keyspace or topic has all its replicas again, with all data.
func (c *cluster) whole(keyspace, topic string) {
	c.t.Helper()
	poll.Until(c.t, 2*time.Minute, "whole ranges", func(ctx context.Context) string {
		ranges, err := c.Client.Cluster.Ranges(ctx, keyspace, topic)
		if err != nil {
			return err.Error()
		}
		for _, r := range ranges {
			if r.GetState() != "up" {
				return r.String()
			}
		}
		return ""
	})
}
