package bench

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/workload"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// chain is a temporary cluster for benchmarks. It has two keyspaces. One uses chain replication,
// with a single chain across all nodes. The other uses Raft, for comparison.
type chain struct {
	a       *cli.App
	flags   *chainFlags
	dir     string
	cluster *localcluster.Cluster
	client  *client.Client
	readers []*client.Client // one client per node, connected only to that node; in the order of cluster.Nodes
}

// Each keyspace is named after its replication protocol.
const (
	byChain = "chain"
	byRaft  = "raft"
)

// startChain starts a cluster with a chain of n members.
func startChain(ctx context.Context, a *cli.App, flags *chainFlags, n int) (_ *chain, err error) {
	c := &chain{a: a, flags: flags}
	defer func() {
		if err != nil {
			c.stop()
		}
	}()
	binary, err := os.Executable()
	if err != nil {
		return nil, err
	}
	if c.dir, err = os.MkdirTemp("", "almanac-chain-"); err != nil {
		return nil, err
	}
	if c.cluster, err = localcluster.New(localcluster.Options{Binary: binary, Dir: c.dir, Nodes: n}); err != nil {
		return nil, err
	}
	if err = c.cluster.StartAll(); err != nil {
		return nil, err
	}
	within, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	if c.client, err = c.cluster.Form(within, a.Dial); err != nil {
		return nil, err
	}
	for _, protocol := range []string{byChain, byRaft} {
		if protocol == byRaft && !raftSupports(n) {
			continue
		}
		never := uint64(0)
		if _, err = c.client.Keyspaces.Create(within, &almanacv1.KeyspacesCreateRequest{
			Name: protocol, Protocol: protocol, Replicas: uint32(n), SplitBytes: &never,
		}); err != nil {
			return nil, err
		}
	}
	for _, node := range c.cluster.Nodes {
		reader, err := a.Dial(ctx, client.Options{
			Endpoints:   []string{node.Address},
			RetryFor:    time.Minute,
			DialOptions: []grpc.DialOption{workload.OnlyAt(node.Address)},
		})
		if err != nil {
			return nil, err
		}
		c.readers = append(c.readers, reader)
	}
	return c, localcluster.Until(within, "all members of the chain to be serving", func() (bool, error) {
		now, err := c.state(within)
		return err == nil && now.GetState() == "serving" && len(now.GetMembers()) == n, nil
	})
}

// raftSupports reports whether a Raft range may have n replicas.
func raftSupports(n int) bool { return wire.CheckReplicas(base.ProtocolRaft, n) == nil }

// stop ends all processes and removes their data.
func (c *chain) stop() {
	for _, r := range c.readers {
		_ = r.Close()
	}
	if c.client != nil {
		_ = c.client.Close()
	}
	if c.cluster != nil {
		c.cluster.KillAll() // the data is discarded, so a graceful stop is unnecessary
	}
	_ = os.RemoveAll(c.dir)
}

// state returns the placement service's view of the chain.
func (c *chain) state(ctx context.Context) (*almanacv1.Chain, error) {
	list, err := c.client.Cluster.Chains(ctx, 0, byChain, "")
	if err != nil {
		return nil, err
	}
	if len(list) != 1 {
		return nil, fmt.Errorf("keyspace %s must consist of exactly one chain, but has %d", byChain, len(list))
	}
	return list[0], nil
}

// process maps a node ID to the node's index in c.cluster.Nodes and c.readers.
func (c *chain) process(ctx context.Context, node uint64) (int, error) {
	nodes, err := c.client.Cluster.Nodes(ctx)
	if err != nil {
		return 0, err
	}
	for _, n := range nodes {
		for i, p := range c.cluster.Nodes {
			if n.GetNodeId() == node && n.GetAddress() == p.Address {
				return i, nil
			}
		}
	}
	return 0, fmt.Errorf("node %d is not one of the benchmark's processes", node)
}

// everywhere returns one workload.Store per node. Each Store reads the keyspace from its own node.
func (c *chain) everywhere(keyspace string) (stores []workload.Store) {
	for _, r := range c.readers {
		stores = append(stores, workload.Almanac(r, keyspace))
	}
	return stores
}

// atTail returns a single workload.Store that reads from the tail of the chain.
func (c *chain) atTail(ctx context.Context) ([]workload.Store, error) {
	now, err := c.state(ctx)
	if err != nil {
		return nil, err
	}
	i, err := c.process(ctx, now.GetTail())
	if err != nil {
		return nil, err
	}
	return []workload.Store{workload.Almanac(c.readers[i], byChain)}, nil
}

// writer returns a workload.Store for writing to the keyspace. Its client sends the writes to the
// leader.
func (c *chain) writer(keyspace string) workload.Store { return workload.Almanac(c.client, keyspace) }

// load returns a load that runs for the configured duration, with no limit on the number of
// operations.
func (c *chain) load(clients int, request func(int) workload.Request) workload.Load {
	return workload.Load{Clients: clients, Batch: 1, Duration: c.flags.duration, Seed: c.flags.seed, Request: request}
}

// keys returns a request generator. Each request applies op to a key that is chosen at random from
// n keys.
func (c *chain) keys(op workload.Op, n, size int, stores ...workload.Store) func(int) workload.Request {
	return workload.Keys{
		Stores: stores, Op: op, Number: n, Values: workload.NewFiller(c.flags.seed, size), Timeout: time.Minute,
	}.Request
}

// measure runs the given workloads concurrently. It returns their results, and the total CPU time
// that the nodes used during the run.
func (c *chain) measure(ctx context.Context, loads ...workload.Load) ([]workload.Tally, time.Duration, error) {
	before, err := c.cpu(ctx)
	if err != nil {
		return nil, 0, err
	}
	tallies, errs := make([]workload.Tally, len(loads)), make([]error, len(loads))
	var wg sync.WaitGroup
	for i, l := range loads {
		wg.Go(func() { tallies[i], errs[i] = l.Run(ctx, io.Discard) })
	}
	wg.Wait()
	for _, t := range tallies {
		errs = append(errs, t.FirstError)
	}
	if err := errors.Join(errs...); err != nil {
		return nil, 0, err
	}
	after, err := c.cpu(ctx)
	return tallies, after - before, err
}

// cpu returns the CPU time that all nodes have used.
func (c *chain) cpu(ctx context.Context) (total time.Duration, err error) {
	for _, n := range c.cluster.Nodes {
		used, err := nodeCPU(ctx, n.HTTP)
		if err != nil {
			return 0, err
		}
		total += used
	}
	return total, nil
}

// nodeCPU returns the CPU time that a node has used, according to the node's metrics endpoint.
func nodeCPU(ctx context.Context, address string) (time.Duration, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	lines := bufio.NewScanner(response.Body)
	for lines.Scan() {
		if value, ok := strings.CutPrefix(lines.Text(), "process_cpu_seconds_total "); ok {
			seconds, err := strconv.ParseFloat(value, 64)
			return time.Duration(seconds * float64(time.Second)), err
		}
	}
	return 0, errors.Join(lines.Err(), fmt.Errorf("the metrics of the node at %s do not include its CPU time", address))
}
