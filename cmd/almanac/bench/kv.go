package bench

import (
	"context"
	"errors"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

func benchKV(ctx context.Context, a *cli.App, f *benchFlags) (*cli.Record, error) {
	return benchKeys(ctx, a, f, "kv")
}

func benchKeys(ctx context.Context, a *cli.App, f *benchFlags, work string) (*cli.Record, error) {
	stores, err := benchStores(ctx, a, f)
	for _, s := range stores {
		defer func() { _ = s.Close() }()
	}
	if err != nil {
		return nil, err
	}
	keys := workload.Keys{
		Stores:    stores,
		Op:        workload.Op(f.op),
		Number:    f.keys,
		Hot:       f.hot,
		Values:    workload.NewFiller(f.seed, f.size),
		Timeout:   a.Timeout,
		Conflicts: &f.conflicts,
	}
	if keys.Op != workload.Put {
		if err := keys.Fill(ctx, f.clients, f.batch, a.Err); err != nil {
			return nil, err
		}
	}
	l := f.load(f.count, keys.Request)
	if keys.Op == workload.Scan {
		l.Batch = f.keys
	}
	t, err := l.Run(ctx, a.Err)
	if err != nil {
		return nil, err
	}
	return f.record(work, t), nil
}

func benchTxn(ctx context.Context, a *cli.App, f *benchFlags) (*cli.Record, error) {
	f.consistency = "linearizable"
	if f.api == "etcd" {
		return benchUpdates(ctx, a, f)
	}
	before := recoveries(ctx, a)
	r, err := benchUpdates(ctx, a, f)
	if err != nil {
		return nil, err
	}
	n := int64(0)
	for node, now := range recoveries(ctx, a) {
		n += max(0, now-before[node]) // the counter resets if the node restarts
	}
	return r.Num("recoveries", n), nil
}

func benchUpdates(ctx context.Context, a *cli.App, f *benchFlags) (r *cli.Record, err error) {
	if f.op == "consume" {
		r, err = benchConsume(ctx, a, f)
	} else {
		r, err = benchKeys(ctx, a, f, "txn")
	}
	if err != nil {
		return nil, err
	}
	return r.Num("conflicts", f.conflicts.Load()), nil
}

// recoveries returns one counter per node: the number of transactions that the node has finished
// for an unresponsive coordinator. It skips nodes that do not respond quickly. The benchmark can
// then report its result even if a node died under the load.
func recoveries(ctx context.Context, a *cli.App) map[uint64]int64 {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	by := make(map[uint64]int64)
	_ = a.With(ctx, func(c *client.Client) error {
		states, err := nodeStates(ctx, a, c)
		for _, s := range states {
			by[s.GetNodeId()] = int64(s.GetRecoveries())
		}
		return err
	})
	return by
}

// nodeStates returns the status of each live node, ordered by node ID. Nodes that do not respond
// are omitted, and the error describes their failures.
func nodeStates(ctx context.Context, a *cli.App, in *client.Client) (states []*almanacv1.NodeStatus, err error) {
	nodes, err := in.Cluster.Nodes(ctx)
	for _, n := range nodes {
		if !n.GetAlive() {
			continue
		}
		s, failure := nodeState(ctx, a, n.GetAddress())
		if failure != nil {
			err = errors.Join(err, failure)
			continue
		}
		states = append(states, s)
	}
	return states, err
}

func nodeState(ctx context.Context, a *cli.App, address string) (*almanacv1.NodeStatus, error) {
	c, err := a.Dial(ctx, a.Options([]string{address}))
	if err != nil {
		return nil, err
	}
	defer c.Close()
	s, err := c.Cluster.Status(ctx)
	return s.GetNode(), err
}

// benchStores opens the connections that the benchmark's clients share. Normally it opens one per
// endpoint. If the benchmark targets only the leader, it opens a single connection.
func benchStores(ctx context.Context, a *cli.App, f *benchFlags) ([]workload.Store, error) {
	endpoints := a.Options(a.Endpoints).Endpoints
	read, err := keys.ReadOption(f.consistency)
	if err != nil {
		return nil, err
	}
	if f.target == "leader" {
		leader, err := benchLeader(ctx, a, f, endpoints)
		if err != nil {
			return nil, err
		}
		fmt.Fprintf(a.Err, "the leader is at %s\n", leader)
		endpoints = []string{leader}
	}
	var stores []workload.Store
	for _, endpoint := range endpoints {
		if f.api == "etcd" {
			s, err := workload.Etcd(ctx, endpoint)
			if err != nil {
				return stores, err
			}
			stores = append(stores, s)
			continue
		}
		c, err := f.dial(ctx, a, endpoint)
		if err != nil {
			return stores, err
		}
		stores = append(stores, workload.Almanac(c, a.Keyspace, read, client.ReadFrom(f.source())))
	}
	return stores, nil
}

// benchLeader returns the client address of the node that leads the range of user keys.
func benchLeader(ctx context.Context, a *cli.App, f *benchFlags, endpoints []string) (address string, err error) {
	if f.api == "etcd" {
		return workload.EtcdLeader(ctx, endpoints)
	}
	err = a.With(ctx, func(c *client.Client) error {
		address, err = workload.KeysLeader(ctx, c, a.Keyspace)
		return err
	})
	return address, err
}
