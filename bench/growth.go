package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// The links are so slow, and the values so large, that seven nodes fill their links long before
// they use up two cores.
const (
	linkBitsPerSecond = 10_000_000
	maxLinkDelay      = 30 * time.Millisecond
	cappedValueSize   = 10_000
)

const (
	growthWarmup   = time.Second
	growthDuration = 4 * time.Second

	doubledNodes = 6
	grownNodes   = 7
)

// sharded is the keyspace of the puts. Three, six and seven nodes can share its ranges equally.
var sharded = policy{protocol: "raft", replicas: 3, ranges: 42, keys: 4200}

// growth measures how throughput grows with the number of nodes. All nodes share the machine's
// cores, so it caps each node's link to give every node a resource of its own.
type growth struct {
	*bench
	network *localcluster.Network
	results growthResults
}

func (g *growth) selected(name string) bool { return slices.Contains(g.only, name) }

func (g *growth) run(ctx context.Context) error {
	if err := g.measureAlmanac(ctx); err != nil {
		return err
	}
	if !g.selected("etcd") {
		return nil
	}
	for _, size := range []int{nodes, grownNodes} {
		if err := g.measureEtcd(ctx, size); err != nil {
			return fmt.Errorf("measuring etcd on %d nodes: %w", size, err)
		}
	}
	return nil
}

func (g *growth) measureAlmanac(ctx context.Context) error {
	c := &growingCluster{}
	defer c.stop()
	if err := c.start(ctx, g.programs, g.dir, g.network); err != nil {
		return err
	}
	measures := map[string]func(context.Context, *growingCluster) error{
		"puts": g.measurePuts, "jobs": g.measureJobs, "reads": g.measureReads, "traffic": g.measureTraffic,
	}
	for _, stage := range []struct {
		size      int
		workloads []string
	}{
		{nodes, []string{"puts", "jobs"}},
		{doubledNodes, []string{"jobs", "puts"}},
		{grownNodes, []string{"puts", "reads", "traffic"}},
	} {
		g.logf("Almanac, %d nodes", stage.size)
		if err := c.growTo(ctx, stage.size); err != nil {
			return err
		}
		for _, name := range stage.workloads {
			if !g.selected(name) {
				continue
			}
			if err := measures[name](ctx, c); err != nil {
				return fmt.Errorf("measuring %s on %d nodes: %w", name, c.size, err)
			}
		}
	}
	return nil
}

func (g *growth) measurePuts(ctx context.Context, c *growingCluster) error {
	placed, err := g.awaitPlacement(ctx, c, sharded.String(), "")
	if err != nil {
		return err
	}
	p := point{series: almanacPuts, size: c.size, placement: placed}
	return g.sweepKeys(ctx, &c.cluster, p, sharded, workload.Put)
}

func (g *growth) measureJobs(ctx context.Context, c *growingCluster) error {
	queue, err := openAckedQueue(ctx, c.endpoints)
	if err != nil {
		return err
	}
	defer queue.close()
	if err := g.awaitTopicGrowth(ctx, c, queue); err != nil {
		return err
	}
	placed, err := g.awaitPlacement(ctx, c, "", busyTopic)
	if err != nil {
		return err
	}
	p := point{series: almanacJobs, size: c.size, placement: placed}
	return g.sweep(ctx, &c.cluster, p, queue.request)
}

// measureReads creates its keyspaces in the grown cluster, because a chain of seven needs as many
// nodes. Raft allows at most five replicas.
func (g *growth) measureReads(ctx context.Context, c *growingCluster) error {
	if err := g.stopRebalancing(ctx, c); err != nil {
		return err
	}
	for _, size := range []int{1, 3, grownNodes} {
		chain := policy{protocol: "chain", replicas: uint32(size), keys: 1}
		if err := g.sweepKeys(ctx, &c.cluster, point{series: chainReads, size: size}, chain, workload.Get); err != nil {
			return err
		}
	}
	for _, size := range []int{3, 5} {
		raft := policy{protocol: "raft", replicas: uint32(size), keys: 1}
		if err := g.sweepKeys(ctx, &c.cluster, point{series: leaderReads, size: size}, raft, workload.Get); err != nil {
			return err
		}
		if err := g.measureReplicaReads(ctx, c, raft); err != nil {
			return err
		}
	}
	return nil
}

// measureReplicaReads assigns each client to one replica of a Raft range that already has its key.
// By default, the client sends all reads to the leader.
func (g *growth) measureReplicaReads(ctx context.Context, c *growingCluster, in policy) error {
	db, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	r, err := db.Cluster.RangeOf(ctx, in.String(), workload.Key(0))
	if err != nil {
		return err
	}
	keys := workload.Keys{Op: workload.Get, Number: 1, Timeout: requestTimeout}
	for _, node := range r.GetReplicas() {
		keys.Stores = append(keys.Stores, workload.Almanac(db, in.String(), client.ReadFrom(client.Node(node))))
	}
	return g.sweep(ctx, &c.cluster, point{series: replicaReads, size: len(keys.Stores)}, keys.Request)
}

// measureTraffic writes to single ranges. With many ranges, every node would have every role, which
// would hide the difference between the protocols.
func (g *growth) measureTraffic(ctx context.Context, c *growingCluster) error {
	if err := g.stopRebalancing(ctx, c); err != nil {
		return err
	}
	const clients = 4 // enough to fill a link, and too few to cause retransmissions
	for _, replicas := range []uint32{3, 5} {
		for _, protocol := range []string{"raft", "chain"} {
			in := policy{protocol: protocol, replicas: replicas}
			keys, err := c.largeKeys(ctx, in, workload.Put)
			if err != nil {
				return err
			}
			g.logf("  puts to one range, %s", in)
			found, err := g.repeatLoads(ctx, &c.cluster, []int{clients}, g.load(keys.Request))
			closeAll(keys.Stores)
			if err != nil {
				return err
			}
			g.results.writes = append(g.results.writes, writeCost{in, found[0]})
		}
	}
	return nil
}

// measureEtcd starts a new cluster for each size, because etcd has no placement that could depend
// on the cluster's history.
func (g *growth) measureEtcd(ctx context.Context, size int) error {
	g.logf("etcd, %d nodes", size)
	c, err := g.startEtcd(ctx, size)
	if err != nil {
		return err
	}
	defer c.stop()
	if err := g.sweepKeys(ctx, c, point{series: etcdReads, size: size}, policy{keys: 1}, workload.Get); err != nil {
		return err
	}
	return g.sweepKeys(ctx, c, point{series: etcdPuts, size: size}, policy{keys: sharded.keys}, workload.Put)
}
