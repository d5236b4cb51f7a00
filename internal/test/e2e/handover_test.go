//go:build e2e

package e2e

import (
	"context"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestRollingRestartCausesNoErrors performs six node restarts with SIGTERM, one at a time, while
// clients of both APIs read, write, publish and subscribe. Placement moves leaders back to the
// restarted nodes. No call may fail, no subscription may end, and the histories must be correct.
func TestRollingRestartCausesNoErrors(t *testing.T) {
	tier.Long(t)
	const (
		etcdClients = 24
		ourClients  = 8
		publishers  = 3
		members     = 3
		rounds      = 2
	)
	c := start(t, 3)
	if _, err := c.Client.Events.CreateTopic(poll.Context(t, 20*time.Second), eventTopic,
		client.TopicOptions{IfNotExists: true, Partitions: 6}); err != nil {
		t.Fatal(err)
	}
	keys, events := newKeyLoad(), newEventLoad(c)
	keys.keys, keys.patience = 64, patient
	memberCtx, leave := context.WithCancel(t.Context())
	defer leave()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := events.join(memberCtx, members)
	var load sync.WaitGroup
	for i := range publishers {
		load.Go(func() { events.keepPublishing(ctx, i) })
	}
	for i := range etcdClients + ourClients {
		var s proctest.Store
		if i < etcdClients {
			s = proctest.Etcd{KV: proctest.NewEtcdClient(t, strings.Split(c.Endpoints(), ",")...)}
		} else {
			s = proctest.Almanac{KV: c.NewClient(client.Options{}).KV}
		}
		load.Go(func() { keys.work(ctx, s, i) })
	}
	c.progress(keys, 1000)
	t.Logf("longest gap between acknowledged writes before any restart: %v", keys.takeGap().Round(time.Millisecond))
	events.takeWorst()
	for range rounds {
		for _, n := range c.Nodes {
			c.restartGently(n, keys, events)
		}
	}
	c.givenBack(c.Nodes[len(c.Nodes)-1])
	t.Logf("%s leaders are where they belong: longest gap between acknowledged writes %v",
		proctest.Clock(), keys.takeGap().Round(time.Millisecond))
	stop()
	load.Wait()
	t.Logf("%d operations on keys, %d failed, %d of unknown outcome: %v",
		keys.done.Load(), keys.failed.Load(), keys.unsure.Load(), keys.reasons)
	if n := keys.failed.Load() + keys.unsure.Load(); n > 0 {
		t.Errorf("%d operations on keys failed: %v", n, keys.reasons)
	}
	if events.unsure > 0 {
		t.Errorf("%d publishes failed: %v", events.unsure, events.failures)
	}
	c.judge(keys, events, leave, ended)
}

// judge has the members leave once they have every acknowledged event, and checks the histories of
// keys and events.
func (c *cluster) judge(keys *keyLoad, events *eventLoad, leave func(), ended <-chan error) {
	t := c.t
	t.Helper()
	poll.Until(t, 30*time.Second, "every acknowledged event", events.missing)
	leave()
	for err := range ended {
		if err != nil {
			t.Error(err)
		}
	}
	events.judge(t)
	events.settled(t)
	c.readBack(keys)
	judgeKeys(t, keys)
}

// restartGently stops a node with SIGTERM under load and starts it again.
func (c *cluster) restartGently(n *localcluster.Node, keys *keyLoad, events *eventLoad) {
	c.t.Helper()
	failed := keys.failed.Load() + keys.unsure.Load()
	took := c.Terminate(n)
	c.wantNoLeaderships(n)
	c.progress(keys, 500)
	c.delivers(events, 100)
	down := keys.takeGap()
	c.Restart(n)
	c.Healthy(3)
	c.progress(keys, 500)
	c.delivers(events, 100)
	up := keys.takeGap()
	c.t.Logf("%s node %d stopped in %v: longest gap between acknowledged writes %v, and %v when it came back; %d "+
		"errors; highest lateness %v",
		proctest.Clock(), n.Index, took.Round(time.Millisecond), down.Round(time.Millisecond),
		up.Round(time.Millisecond),
		keys.failed.Load()+keys.unsure.Load()-failed, events.takeWorst())
}

var leadershipLine = regexp.MustCompile(`msg="(leads|no longer leads) range" range=(\d+)`)

// wantNoLeaderships checks that a node has transferred all its leaderships before it exited.
func (c *cluster) wantNoLeaderships(n *localcluster.Node) {
	c.t.Helper()
	last := make(map[string]string)
	for _, m := range leadershipLine.FindAllStringSubmatch(n.LogTail(1<<20), -1) {
		last[m[2]] = m[1]
	}
	for id, event := range last {
		if event == "leads" {
			c.t.Errorf("node %d exited as the leader of range %s:\n%s", n.Index, id, n.LogTail(4096))
		}
	}
}

// givenBack waits until placement has moved a leader back to a restarted node.
func (c *cluster) givenBack(n *localcluster.Node) {
	c.t.Helper()
	poll.Until(c.t, 30*time.Second, "a range to be led by the node that came back", func(ctx context.Context) string {
		nodes, err := c.Client.Cluster.Nodes(ctx)
		if err != nil {
			return err.Error()
		}
		for _, info := range nodes {
			if info.GetAddress() == n.Address && info.GetLeaders() > 0 {
				return ""
			}
		}
		return "none is"
	})
}
