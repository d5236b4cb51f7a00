package main

import (
	"context"
	"fmt"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const (
	demoChainKeyspace = "prices"
	demoChainKey      = "tea"
	demoChainValue    = "3.50"
)

// readFromChain writes a key to a chain, and reads it from each of the chain's replicas.
func (d *demo) readFromChain(ctx context.Context) error {
	d.title("Read from each replica of a chain: with chain replication (CRAQ), a read needs no leader")
	chain, err := d.createChain(ctx)
	if err != nil {
		return err
	}
	var nodes []uint64
	for _, member := range chain.GetMembers() {
		nodes = append(nodes, member.GetNodeId())
	}
	d.printf("   The keyspace %s is a chain of the nodes %v, from head to tail.", demoChainKeyspace, nodes)
	kv := d.client.WithKeyspace(demoChainKeyspace)
	if _, err := kv.Put(ctx, []byte(demoChainKey), []byte(demoChainValue)); err != nil {
		return err
	}
	d.printf("   The write %s = %s entered at the head, and the tail committed it.", demoChainKey, demoChainValue)
	for _, node := range nodes {
		if err := d.readFromReplica(ctx, kv, node); err != nil {
			return err
		}
	}
	return nil
}

// createChain creates the keyspace, and waits until all replicas of its only range are serving.
func (d *demo) createChain(ctx context.Context) (chain *almanacv1.Chain, err error) {
	_, err = d.client.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{
		Name: demoChainKeyspace, Protocol: "chain", IfNotExists: true,
	})
	if err != nil {
		return nil, err
	}
	err = localcluster.Until(ctx, "the chain to serve", func() (bool, error) {
		chains, err := d.client.Cluster.Chains(ctx, 0, demoChainKeyspace, "")
		if err != nil || len(chains) == 0 {
			return false, err
		}
		chain = chains[0]
		return chain.GetState() == "serving", nil
	})
	return chain, err
}

// readFromReplica reads the key from one node, and prints that node's own report of the read. A new
// replica consults another one until a heartbeat brings its read lease, so the read may repeat.
func (d *demo) readFromReplica(ctx context.Context, kv *client.KV, node uint64) error {
	return localcluster.Until(ctx, fmt.Sprintf("node %d to serve a read by itself", node), func() (bool, error) {
		var info client.ReadInfo
		got, err := kv.Get(ctx, []byte(demoChainKey), client.ReadFrom(client.Node(node)), client.Explain(&info))
		if err != nil {
			return false, err
		}
		if string(got.Value) != demoChainValue {
			return false, fmt.Errorf("node %d returned %q instead of the latest value", node, got.Value)
		}
		if info.Path != "clean" {
			return false, nil
		}
		d.printf("   node %d returns %s = %s from its own copy, and consulted no other replica (read path: %s)",
			info.Node, got.Key, got.Value, info.Path)
		return true, nil
	})
}
