//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	// release is the commit of the last release, from which every cluster can be upgraded.
	// .ci/run reads this line.
	release = "014c6501"
	// level8 is the commit of 0.4.0, the release with feature level 8.
	level8 = "60bc6db5"
	// level7 is the commit of 0.3.0, the release with feature level 7.
	level7 = "ff9d1a3f"
	// level4 is the commit of the last release with feature level 4.
	level4 = "d69513a0"
	// level3 is the commit of the last release with feature level 3.
	level3 = "e2b8bb57"
)

// TestUpgrade performs the rolling upgrade that docs/operating/upgrades.md describes, while clients
// read, write, publish and subscribe. Both old and new nodes act as leaders, with followers of both
// versions. No call may fail, and the histories must be correct.
func TestUpgrade(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	tier.NeedProcesses(t)
	before := proctest.BuildRelease(t, release)
	c := layOut(t, 3)
	for _, n := range c.Nodes {
		runs(n, before)
	}
	c.Form()
	topic := client.TopicOptions{IfNotExists: true, Partitions: 6, Protocol: *proctest.Protocol}
	if _, err := c.Client.Events.CreateTopic(poll.Context(t, 20*time.Second), eventTopic, topic); err != nil {
		t.Fatal(err)
	}
	keys, events := newKeyLoad(), newEventLoad(c)
	keys.keys, keys.patience = 64, patient
	memberCtx, leave := context.WithCancel(t.Context())
	defer leave()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := events.join(memberCtx, 3)
	var load sync.WaitGroup
	load.Go(func() { events.keepPublishing(ctx, 0) })
	for i, n := range c.Nodes { // some clients know all nodes, others only two
		load.Go(func() { keys.work(ctx, proctest.Almanac{KV: c.NewClient(client.Options{}).KV}, 2*i) })
		load.Go(func() {
			keys.work(ctx, proctest.Etcd{KV: proctest.NewEtcdClient(t, n.Address, c.Nodes[(i+1)%3].Address)}, 2*i+1)
		})
	}
	c.progress(keys, 500)
	c.delivers(events, 100)
	for i, n := range c.Nodes {
		c.Terminate(n)
		c.progress(keys, 200)
		runs(n, binary)
		c.Restart(n)
		c.Healthy(3)
		c.progress(keys, 500)
		c.delivers(events, 100)
		c.lifeOfATopic(fmt.Sprintf("between-%d", i))
		c.completeOverview(n)
		t.Logf("%s node %d runs the new version: longest gap between acknowledged writes %v",
			proctest.Clock(), n.Index, keys.takeGap().Round(time.Millisecond))
	}
	stop()
	load.Wait()
	if n := keys.failed.Load(); n > 0 {
		t.Errorf("%d operations on keys failed: %v", n, keys.reasons)
	}
	c.judge(keys, events, leave, ended)
}

// completeOverview waits until the overview at a node has the figures of all nodes, old and new.
func (c *cluster) completeOverview(at *localcluster.Node) {
	c.t.Helper()
	one := c.NewClient(client.Options{Endpoints: []string{at.Address}})
	poll.Until(c.t, 20*time.Second, "the overview", func(ctx context.Context) string {
		r, err := one.Cluster.Overview(ctx)
		if err != nil {
			return err.Error()
		}
		if len(r.GetMissing()) > 0 || len(r.GetNodes()) != len(c.Nodes) || len(r.GetTopics()) == 0 {
			return r.String()
		}
		return ""
	})
}

// lifeOfATopic has a topic created, used and deleted, and its name used again.
func (c *cluster) lifeOfATopic(name string) {
	c.t.Helper()
	ctx := poll.Context(c.t, 20*time.Second)
	for range 2 {
		if _, err := c.Client.Events.CreateTopic(ctx, name,
			client.TopicOptions{IfNotExists: true, Protocol: *proctest.Protocol}); err != nil {
			c.t.Fatal(err)
		}
		if _, err := c.Client.Events.Publish(ctx, name, client.NewEvent{}, client.NewEvent{}); err != nil {
			c.t.Fatal(err)
		}
		for range 2 { // a member that leaves gives the second event back at once
			s, err := c.Client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: name, Group: "g"})
			if err != nil {
				c.t.Fatal(err)
			}
			e, err := s.Next(ctx)
			if err != nil {
				c.t.Fatal(err)
			}
			if err := s.Ack(e); err != nil {
				c.t.Error(err)
			}
			if err := s.Close(ctx); err != nil {
				c.t.Error(err)
			}
		}
		if err := c.Client.Events.DeleteTopic(ctx, name); err != nil {
			c.t.Fatal(err)
		}
	}
}
