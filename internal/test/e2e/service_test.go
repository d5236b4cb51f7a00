package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// putters write keys of their own until ctx ends. The first writes go through every node.
func (c *cluster) putters(ctx context.Context, l *keyLoad) *sync.WaitGroup {
	var all sync.WaitGroup
	addresses := strings.Split(c.Endpoints(), ",")
	for i := range 2 * len(c.Nodes) {
		first := i % len(c.Nodes)
		endpoints := append(slices.Clone(addresses[first:]), addresses[:first]...)
		s := proctest.Almanac{KV: c.NewClient(client.Options{Endpoints: endpoints}).KV}
		all.Add(1)
		go func() {
			defer all.Done()
			for n := 0; ctx.Err() == nil; n++ {
				call, cancel := context.WithTimeout(context.WithoutCancel(ctx), patient)
				l.keep(call, s, fmt.Sprintf("kept/%d/%06d", i, n))
				cancel()
				proctest.Pause(ctx, 2*time.Millisecond)
			}
		}()
	}
	return &all
}

// After SIGTERM a node transfers its leaderships before it exits, so that clients need not wait for
// an election. The comparison "failover" in bench/ has the goal for the gap between writes.
func TestGracefulStop(t *testing.T) {
	c := start(t, 3)
	sub, err := c.subscribeNew("ticks")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = sub.Close(context.WithoutCancel(t.Context())) }()
	for _, r := range []base.RangeID{base.DefaultRange, base.SystemRange} {
		c.stopLeader(r)
	}
}

// stopLeader stops the leader of a range with SIGTERM under load, and starts it again.
func (c *cluster) stopLeader(r base.RangeID) {
	t := c.t
	t.Helper()
	l := newKeyLoad()
	ctx, stop := context.WithCancel(t.Context())
	all := c.putters(ctx, l)
	c.progress(l, 300)
	n := c.Leader(r)
	c.Terminate(n)
	c.wantNoLeaderships(n)
	c.progress(l, 300)
	stop()
	all.Wait()
	if l.unsure.Load() > 0 {
		t.Errorf("%d writes of unknown outcome: %v", l.unsure.Load(), l.reasons)
	}
	c.Restart(n)
	c.Healthy(3)
	c.readBack(l)
	// The next call writes the same keys.
	if _, err := c.Client.KV.Delete(poll.Context(t, 20*time.Second), client.Prefix([]byte("kept/"))); err != nil {
		t.Fatal(err)
	}
}

// subscribeNew creates a topic and subscribes to it with a new group.
func (c *cluster) subscribeNew(topic string) (*client.Subscription, error) {
	ctx := poll.Context(c.t, 20*time.Second)
	if _, err := c.Client.Events.CreateTopic(ctx, topic,
		client.TopicOptions{IfNotExists: true, Partitions: 3}); err != nil {
		return nil, err
	}
	return c.Client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: "g"})
}

// TestLostQuorum leaves one of three nodes running. No request may hang, errors must name the range
// that has no quorum, and everything must work after the nodes return.
func TestLostQuorum(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	if a := c.cli("kv", "put", "before", "1"); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	survivor := c.Nodes[1]
	c.Kill(c.Nodes[0], "first of two")
	c.Kill(c.Nodes[2], "second of two")
	// If the survivor is a leader, it correctly serves reads until its lease expires.
	for _, read := range [][]string{{"topic", "list"}, {"kv", "get", "before"}} {
		poll.Until(t, time.Minute, "the expiry of the survivor's lease", func(context.Context) string {
			args := append([]string{"--endpoints", survivor.Address, "--request-timeout", "2s"}, read...)
			if run(t, time.Minute, "", binary, args...).code == 0 {
				return strings.Join(read, " ") + " still succeeds"
			}
			return ""
		})
	}
	var commands sync.WaitGroup
	for i, command := range [][]string{
		{"kv", "put", "during", "1"},
		{"kv", "get", "before"},
		{"kv", "get", "--prefix", "be"},
		{"kv", "del", "before"},
		{"kv", "put", "--if-absent", "other", "1"},
		{"topic", "create", "late"},
		{"topic", "list"},
		{"event", "publish", "late", "x"},
		{"cluster", "nodes"},
		{"cluster", "ranges"},
	} {
		endpoints := []string{survivor.Address, c.Endpoints()}[i%2]
		commands.Go(func() { wantNoQuorum(t, endpoints, command) })
	}
	commands.Wait()
	// Requests that one node can answer alone still work.
	status := run(t, time.Minute, "", binary, "--endpoints", survivor.Address, "--request-timeout", "5s", "-o", "json",
		"cluster", "status")
	t.Logf("cluster status: exit %d after %v: %s%s",
		status.code, status.took.Round(time.Millisecond), status.out, status.err)
	began := time.Now()
	c.Restart(c.Nodes[0])
	poll.Until(t, 30*time.Second, "a write with two of three nodes", func(ctx context.Context) string {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		if _, err := c.Client.KV.Put(ctx, []byte("after"), []byte("1")); err != nil {
			return err.Error()
		}
		return ""
	})
	t.Logf("the first write succeeded %v after the second node was started", time.Since(began).Round(time.Millisecond))
	c.Restart(c.Nodes[2])
	c.Healthy(3)
	if a := c.cli("kv", "get", "--value-only", "after"); a.out != "1\n" {
		t.Errorf("%+v", a)
	}
}

// wantNoQuorum runs a command that must fail and name a range without a quorum. The command's
// timeout is far above the node's own, so the node's error always arrives first.
func wantNoQuorum(t *testing.T, endpoints string, command []string) {
	a := run(t, 2*time.Minute, "", binary,
		append([]string{"--endpoints", endpoints, "--request-timeout", "30s", "-o", "json"}, command...)...)
	var f struct{ Error, Reason, Remedy string }
	if err := json.Unmarshal([]byte(a.err), &f); err != nil {
		t.Errorf("%v: stderr is %q", command, a.err)
	}
	t.Logf("%s: exit %d after %v: %s (%s); %s",
		strings.Join(command, " "), a.code, a.took.Round(time.Millisecond), f.Error, f.Reason, f.Remedy)
	if a.code == 0 || a.code == 2 {
		t.Errorf("%v: exit code %d without a quorum: %s%s", command, a.code, a.out, a.err)
	}
	unsure := f.Reason == string(client.ReasonUnknownOutcome)
	if a.code == 3 && f.Reason != string(client.ReasonDeadline) && !unsure ||
		a.code == 1 && f.Reason == string(client.ReasonDeadline) {
		t.Errorf("%v: exit code %d with reason %s", command, a.code, f.Reason)
	}
	lacksQuorum := strings.Contains(f.Error, "majority") || strings.Contains(f.Error, "no leader with a quorum")
	// A leader that has not noticed the loss yet may have accepted a write.
	if !strings.Contains(f.Error, "range") || !lacksQuorum && !unsure {
		t.Errorf("%v does not name the range without a quorum: %s", command, f.Error)
	}
}
