//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const (
	topic         = "jobs"
	unread        = "unread"         // a topic that nobody subscribes to before the end
	window        = 2 * time.Second  // time without a fault between two faults
	recovery      = 30 * time.Second // longest time from the end of a fault until the cluster is healthy
	minPerSecond  = 10               // operations of clients, over the whole run and in each window without a fault
	minDeliveries = 5                // per second in each window without a fault
	mostUnknown   = 0.05             // share of all operations on keys
	asleep        = time.Minute      // before events fall due that nobody subscribes to; all nodes restart meanwhile
)

// chaos is a run.
type chaos struct {
	*proctest.Cluster
	t      *testing.T
	net    *network
	rng    *rand.Rand
	keys   *keyLoad
	events *eventLoad
	unread *eventLoad
	alone  []proctest.Store // for each node, clients that use only this node
	done   func() int64     // how much the clients have done so far

	fired map[string]int // number of faults with proof, by kind
}

// newChaos forms a cluster on a network of its own.
func newChaos(t *testing.T, n int) *chaos {
	t.Helper()
	needChaos(t)
	c := &chaos{t: t, net: newNetwork(t, n), rng: rand.New(rand.NewPCG(*seed, 0)), fired: make(map[string]int)}
	dir, err := os.MkdirTemp(work(), "nodes-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.keep(dir) })
	var hosts []string
	for i := range n {
		hosts = append(hosts, host(i+1))
	}
	c.Cluster = proctest.NewCluster(t, localcluster.Options{
		Binary: binary(), Dir: dir, Nodes: n, Hosts: hosts, Memory: "256MiB",
		Args: []string{"--insecure", "--push-allow", host(254) + "/32"},
	})
	for _, node := range c.Nodes {
		plain := node.Command
		node.Command = func() (string, []string) {
			program, args := plain()
			in := c.net.within(node.Index, append([]string{program}, args...)...)
			return in[0], in[1:]
		}
	}
	c.Form()
	for _, node := range c.Nodes {
		c.alone = append(c.alone, proctest.Almanac{
			KV: c.NewClient(client.Options{Endpoints: []string{node.Address}}).KV,
		})
	}
	return c
}

// keep saves what helps to explain a failure: the logs and data of the nodes, and the
// histories.
func (c *chaos) keep(dir string) {
	if !c.t.Failed() {
		return
	}
	kept := c.kept()
	if err := os.CopyFS(filepath.Join(kept, "nodes"), os.DirFS(dir)); err != nil {
		c.t.Log(err)
	}
	if c.keys != nil {
		c.save(kept, "keys.json", c.keys.recorder.Keys())
	}
	for _, l := range []*eventLoad{c.events, c.unread} {
		if l != nil {
			c.save(kept, l.topic+".json", l.recorder.Events())
		}
	}
	c.t.Logf("histories, drawings, and the nodes' logs and data are kept in %s", kept)
}

// kept returns the directory for these files.
func (c *chaos) kept() string {
	dir := filepath.Join(os.TempDir(), "almanac-chaos-failures",
		fmt.Sprintf("%s-seed%d-%d", c.t.Name(), *seed, os.Getpid()))
	if err := os.MkdirAll(dir, 0o755); err != nil {
		c.t.Log(err)
	}
	return dir
}

func (c *chaos) save(dir, name string, history any) {
	b, err := json.MarshalIndent(history, "", " ")
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, name), b, 0o644)
	}
	if err != nil {
		c.t.Log(err)
	}
}

func (c *chaos) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *chaos) pause(d time.Duration) { proctest.Pause(c.t.Context(), d) }

// others returns the numbers of all other nodes.
func (c *chaos) others(n *localcluster.Node) []int {
	var list []int
	for _, m := range c.Nodes {
		if m != n {
			list = append(list, m.Index)
		}
	}
	return list
}

// victim returns the node that has a role now.
func (c *chaos) victim(who role) *localcluster.Node {
	if place := slices.Index(places, who); place >= 0 {
		return c.member(place)
	}
	switch who {
	case oracle:
		return c.Leader(base.SystemRange)
	case orderer:
		return c.Leader(base.DefaultRange)
	case handsOut:
		ranges, err := c.Client.Cluster.Ranges(poll.Context(c.t, 20*time.Second), "", topic)
		if err != nil || len(ranges) == 0 {
			c.t.Fatalf("%d ranges of the topic, %v", len(ranges), err)
		}
		return c.Leader(base.RangeID(ranges[c.rng.IntN(len(ranges))].GetRangeId()))
	}
	leaders := []*localcluster.Node{c.Leader(base.SystemRange), c.Leader(base.DefaultRange)}
	for _, i := range c.rng.Perm(len(c.Nodes)) {
		if !slices.Contains(leaders, c.Nodes[i]) {
			return c.Nodes[i]
		}
	}
	return c.Nodes[0]
}

// nodeID returns the id of a node in its cluster.
func (c *chaos) nodeID(n *localcluster.Node) uint64 {
	list, err := c.Client.Cluster.Nodes(poll.Context(c.t, 20*time.Second))
	if err != nil {
		c.t.Fatal(err)
	}
	for _, m := range list {
		if m.GetAddress() == n.Address {
			return m.GetNodeId()
		}
	}
	c.t.Fatalf("node %d is not among the cluster's nodes", n.Index)
	return 0
}

// work makes the clients of keys the ones whose progress counts.
func (c *chaos) work(keys *keyLoad) { c.keys, c.done = keys, keys.done.Load }

// begin starts the load. For each node there are a client of each API and a reader that use
// only this node. Other clients use all nodes. There are also publishers, and two members of
// each group.
//
// stop ends the clients of keys and the publishers, and leave ends the members.
func (c *chaos) begin() (stop, leave func()) {
	c.work(newKeyLoad("chaos"))
	c.events, c.unread = newEventLoad(c.t, c.Client, topic), newEventLoad(c.t, c.Client, unread)
	soon := time.Now().Add(time.Duration(*scheduled) * 200 * time.Microsecond) // it takes about as long to publish them
	c.events.schedule(c.t, c.Client, *scheduled, soon, *duration)
	c.unread.schedule(c.t, c.Client, *scheduled, soon.Add(asleep), 10*time.Second)
	working, stopWork := context.WithCancel(c.t.Context())
	all := strings.Split(c.Endpoints(), ",")
	var work sync.WaitGroup
	number := 0
	for _, endpoints := range append([][]string{all}, each(all)...) {
		own := c.NewClient(client.Options{Endpoints: endpoints})
		for _, s := range []proctest.Store{
			proctest.OptimisticStore{Almanac: proctest.Almanac{KV: own.KV}, Client: own},
			proctest.Etcd{KV: proctest.NewEtcdClient(c.t, endpoints...)},
		} {
			number++
			work.Go(func() { c.keys.work(working, s, number) })
		}
	}
	for i, s := range c.alone {
		work.Go(func() { c.keys.read(working, s, 100+i) })
	}
	for i := range 2 {
		turned := append(slices.Clone(all[i:]), all[:i]...)
		publisher := c.NewClient(client.Options{Endpoints: turned})
		work.Go(func() { c.events.publish(working, publisher, i) })
	}
	for _, l := range []*eventLoad{c.events, c.unread} {
		work.Go(func() { l.changeLater(working, c.Client) })
	}
	stop = func() { stopWork(); work.Wait() }
	c.t.Cleanup(stop)
	return stop, c.join(c.events)
}

// join adds two members to each group of a topic. leave ends them.
func (c *chaos) join(l *eventLoad) (leave func()) {
	receiving, stop := context.WithCancel(c.t.Context())
	all := strings.Split(c.Endpoints(), ",")
	var members sync.WaitGroup
	for g := range groups {
		for i := range 2 {
			members.Go(func() { l.member(receiving, append(slices.Clone(all[i+1:]), all[:i+1]...), g, i) })
		}
	}
	leave = func() { stop(); members.Wait() }
	c.t.Cleanup(leave)
	return leave
}

func each(all []string) [][]string {
	var list [][]string
	for _, one := range all {
		list = append(list, []string{one})
	}
	return list
}

// TestChaos checks invariants 1 to 6, 9 and 12 under all faults, in an order that the seed
// determines. It ends when the duration has elapsed and each kind of fault has occurred.
//
// First, all nodes restart while events are pending in a topic without subscribers. Those events
// fall due during the other faults, and group members subscribe to them only at the end.
func TestChaos(t *testing.T) {
	c := newChaos(t, *nodes)
	t.Logf("seed %d, %d nodes; the same schedule again: ALMANAC_CHAOS=1 go test -tags e2e ./internal/test/chaos -run TestChaos "+
		"-v -timeout 0 -seed %d -nodes %d -duration %v -events %d -protocol %q",
		*seed, *nodes, *seed, *nodes, *duration, *scheduled, *proctest.Protocol)
	stop, leave := c.begin()
	began := time.Now()
	c.healed("before any fault")
	c.suffer("0.1", terminateAll())
	c.suffer("0.2", killAll())
	c.unread.stillPending(t, c.Client)
	c.sufferFor(*duration-time.Since(began), func() []stroke { return deck(c.rng, *duration > 5*time.Minute) })
	took := time.Since(began)
	stop()
	c.events.finish(t, c.Client)
	leave()
	c.pause(time.Until(c.unread.until))
	leave = c.join(c.unread)
	c.unread.finish(t, c.Client)
	leave()
	c.judge(took)
}

// sufferFor makes faults for a time at least.
func (c *chaos) sufferFor(d time.Duration, deck func() []stroke) {
	began := time.Now()
	c.sufferUntil(func() bool { return time.Since(began) > d }, deck)
}

// sufferUntil makes one fault after another until the load is over and each kind of the deck has
// happened.
func (c *chaos) sufferUntil(over func() bool, deck func() []stroke) {
	kinds := make(map[string]bool)
	enough := func() bool { return over() && len(kinds) > 0 && len(c.fired) >= len(kinds) || c.t.Failed() }
	for round := 1; !enough(); round++ {
		strokes := deck()
		for _, s := range strokes {
			kinds[s.kind] = true
		}
		for i, s := range strokes {
			if enough() {
				break
			}
			if c.keys != nil {
				c.keys.generation.Add(int64(i % 2))
			}
			c.suffer(fmt.Sprintf("%d.%d", round, i+1), s)
		}
	}
}

// suffer makes a fault, waits until the cluster is healthy, and checks that it works.
func (c *chaos) suffer(name string, s stroke) {
	c.t.Logf("%s %s %s", proctest.Clock(), name, s.text)
	before := c.done()
	proof, err := s.strike(c)
	if err != nil {
		c.t.Fatalf("%s: no proof that it fired: %v", s.text, err)
	}
	c.fired[s.kind]++
	healed := time.Now()
	c.t.Logf("%s      proof: %s; %d operations meanwhile", proctest.Clock(), proof, c.done()-before)
	c.AwaitListening(c.Nodes...)
	c.Healthy(len(c.Nodes))
	c.serving()
	c.t.Logf("%s      well after %v", proctest.Clock(), time.Since(healed).Round(time.Millisecond))
	c.healed("after " + s.text)
}

// serving waits until each node serves a write and a read by itself.
func (c *chaos) serving() {
	c.t.Helper()
	for _, n := range c.Nodes {
		store, key := c.alone[n.Index-1], fmt.Sprintf("serving/%d", n.Index)
		value := time.Now().String()
		poll.Until(c.t, recovery, fmt.Sprintf("node %d to serve", n.Index), func(ctx context.Context) string {
			ctx, cancel := context.WithTimeout(ctx, callTimeout)
			defer cancel()
			if err := store.Put(ctx, key, value); err != nil {
				return err.Error()
			}
			got, _, err := store.Get(ctx, key)
			if err != nil {
				return err.Error()
			}
			return missing(got == value, fmt.Sprintf("wrote %s, read %s", value, got))
		})
	}
}

// healed checks that clients make progress while there is no fault. A slow machine may take longer
// than a window for it.
func (c *chaos) healed(when string) {
	c.t.Helper()
	deliveries := func() int64 {
		if c.events == nil {
			return 0
		}
		return c.events.delivered.Load()
	}
	done, events := c.done(), deliveries()
	began := time.Now()
	c.pause(window)
	poll.Until(c.t, recovery, "progress "+when, func(context.Context) string {
		done, delivered := float64(c.done()-done), float64(deliveries()-events)
		enough := done >= minPerSecond*window.Seconds() &&
			(c.events == nil || delivered >= minDeliveries*window.Seconds())
		return missing(enough, fmt.Sprintf("%.0f operations and %.0f deliveries since %v",
			done, delivered, time.Since(began)))
	})
	seconds := time.Since(began).Seconds()
	c.t.Logf("%s      healed: %.0f operations/s, %.0f deliveries/s",
		proctest.Clock(), float64(c.done()-done)/seconds, float64(deliveries()-events)/seconds)
}

// judge reads everything again through each node and checks the histories.
func (c *chaos) judge(took time.Duration) {
	for _, n := range c.Nodes {
		c.keys.readAll(c.t, c.alone[n.Index-1])
		if c.events != nil { // else the keys are in a keyspace that etcd's clients do not see
			c.keys.readAll(c.t, proctest.Etcd{KV: proctest.NewEtcdClient(c.t, n.Address)})
		}
	}
	done, unsure := c.keys.done.Load(), c.keys.unsure.Load()
	rate, share := float64(done)/took.Seconds(), c.keys.unknownShare()
	c.t.Logf("%v, seed %d: faults with proof: %v", took.Round(time.Second), *seed, c.fired)
	c.t.Logf("keys: %d operations, %.0f/s; %d of unknown outcome (%.2f %%), %d refused or failed reads; failures: %s",
		done, rate, unsure, 100*share, c.keys.failed.Load(), c.keys.failures())
	if rate < minPerSecond {
		c.t.Errorf("%.0f operations/s over the run, want at least %d", rate, minPerSecond)
	}
	if share > mostUnknown {
		c.t.Errorf("%.2f %% of the operations have an unknown outcome, want at most %.0f %%",
			100*share, 100*mostUnknown)
	}
	began := time.Now()
	dir := c.kept()
	wrong := c.keys.judge(dir)
	for _, l := range []*eventLoad{c.events, c.unread} {
		if l == nil {
			continue
		}
		report, found := l.judge()
		wrong = append(wrong, found...)
		c.t.Logf("%s: %v", l.topic, l)
		c.t.Logf(
			"%s: %d (event, group) pairs delivered, %d deliveries repeated, %d of them after the ack was acknowledged",
			l.topic, report.Delivered, report.Repeated, report.AfterAck)
	}
	c.blame(wrong)
	_ = os.Remove(dir) // succeeds only if the directory is empty
	c.t.Logf("judged in %v: %d violations", time.Since(began).Round(time.Millisecond), len(wrong))
}

// blame makes the test fail if anything is wrong.
func (c *chaos) blame(wrong []string) {
	for i, w := range wrong {
		if i == 20 {
			c.t.Errorf("and %d more", len(wrong)-i)
			break
		}
		c.t.Error(w)
	}
}
