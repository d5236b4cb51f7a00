package main

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const (
	quietTopics    = 10
	busyTopic      = "jobs"
	busyPartitions = 24
)

// growingCluster is an Almanac cluster with a network namespace for each node.
type growingCluster struct {
	cluster
	admin *client.Client
}

// start forms a cluster of three nodes, with its topics and the sharded keyspace. The caller must
// call stop even if start fails.
func (c *growingCluster) start(ctx context.Context, p programs, dir string, network *localcluster.Network) error {
	local, err := localcluster.New(localcluster.Options{
		Binary: p.almanac, Dir: filepath.Join(dir, "data"), Args: []string{"--insecure"},
		Nodes: grownNodes, Founders: nodes, Hosts: network.Hosts(),
	})
	if err != nil {
		return err
	}
	for _, n := range local.Nodes {
		network.Attach(n.Index, &n.Process)
	}
	c.cluster = cluster{system: almanac, local: local}
	if err := c.startNodes(nodes); err != nil {
		return err
	}
	if err := c.awaitReady(ctx, c.formAlmanac); err != nil {
		return err
	}
	c.admin, err = client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return err
	}
	return c.createRanges(ctx)
}

// createRanges creates the quiet topics first. A placement that evened out only the totals would
// fill new nodes with them, and leave the busy topic where it is.
func (c *growingCluster) createRanges(ctx context.Context) error {
	// The ranges of the keyspace are small, and would otherwise merge during the run.
	if _, err := c.admin.Cluster.Set(ctx, "merge-after", "0"); err != nil {
		return err
	}
	if err := c.idleRanges(ctx, quietTopics*nodes, "raft"); err != nil {
		return err
	}
	if _, err := c.keyspace(ctx, sharded); err != nil {
		return err
	}
	_, err := c.admin.Events.CreateTopic(ctx, busyTopic, client.TopicOptions{Partitions: busyPartitions})
	return err
}

// growTo adds nodes, and waits until they have joined. It does not wait for rebalancing.
func (c *growingCluster) growTo(ctx context.Context, size int) error {
	if err := c.startNodes(size); err != nil {
		return err
	}
	return c.awaitReady(ctx, c.awaitAlmanac)
}

func (c *growingCluster) startNodes(size int) error {
	for _, n := range c.local.Nodes[c.size:size] {
		c.adopt(n)
		if err := n.Start(); err != nil {
			return err
		}
	}
	c.size = size
	return nil
}

func (c *growingCluster) stop() {
	if c.admin != nil {
		_ = c.admin.Close()
	}
	c.cluster.stop()
}

// startEtcd starts an etcd cluster in the namespaces of the first nodes.
func (g *growth) startEtcd(ctx context.Context, size int) (*cluster, error) {
	c := &cluster{system: etcd, dir: filepath.Join(g.dir, fmt.Sprintf("etcd-%d", size)), size: size}
	var peers []string
	for _, host := range g.network.Hosts()[:size] {
		c.endpoints = append(c.endpoints, host+":2379")
		peers = append(peers, host+":2380")
	}
	c.addEtcdNodes(g.programs, peers)
	for i, n := range c.nodes {
		g.network.Attach(i+1, n)
		if err := n.Start(); err != nil {
			c.stop()
			return nil, err
		}
	}
	if err := c.awaitReady(ctx, c.awaitEtcd); err != nil {
		c.stop()
		return nil, err
	}
	return c, nil
}

// awaitReady calls ready with a timeout, and adds the log of the newest node to its error.
func (c *cluster) awaitReady(ctx context.Context, ready func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if err := ready(ctx); err != nil {
		return fmt.Errorf("%s did not become ready: %w\nend of its last node's log:\n%s",
			c.system, err, c.nodes[c.size-1].LogTail(2000))
	}
	return nil
}
