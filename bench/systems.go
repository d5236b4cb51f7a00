package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	natsgo "github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// The functions in this file set up the systems. Each has three nodes on the loopback address, and
// acknowledges a write after a quorum has fsynced it. All other settings are the defaults.

func (c *cluster) layOutAlmanac(p programs) error {
	o := localcluster.Options{Binary: p.almanac, Dir: c.dir, Nodes: c.size, Memory: "512MiB", Args: c.args}
	if c.size > nodes {
		o.Zones, o.Founders = zones, maxFounders
	}
	if c.system == hundredNodes { // five nodes need more, because each of them has 6,000 replicas
		o.Memory = "128MiB"
	}
	l, err := localcluster.New(o)
	if err != nil {
		return err
	}
	c.local = l
	for _, n := range l.Nodes {
		c.adopt(n)
	}
	return nil
}

// adopt adds an Almanac node to the nodes that c measures and stops.
func (c *cluster) adopt(n *localcluster.Node) {
	c.nodes = append(c.nodes, &n.Process)
	c.endpoints = append(c.endpoints, n.Address)
	c.http, c.dataDirs = append(c.http, n.HTTP), append(c.dataDirs, n.Dir)
}

// formAlmanac initializes a cluster from the running nodes and waits until it is ready.
func (c *cluster) formAlmanac(ctx context.Context) error {
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints[:min(c.size, maxFounders)]})
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	if err := until(ctx, func(ctx context.Context) error {
		_, err := a.Cluster.Init(ctx)
		return err
	}); err != nil {
		return err
	}
	for _, n := range c.nodes[min(c.size, maxFounders):] {
		if err := n.Start(); err != nil {
			return err
		}
	}
	if err := c.awaitAlmanac(ctx); err != nil || c.size > nodes {
		return err
	}
	// Within seconds, placement moves the first range's leader to the node of the timestamp oracle,
	// which saves each write a round trip. A load that starts earlier would measure the outcome of
	// the first elections.
	return until(ctx, func(ctx context.Context) error {
		ranges, err := a.Cluster.Ranges(ctx, "", "")
		for _, r := range ranges {
			if r.GetLeader() != ranges[0].GetLeader() {
				return errors.New("placement has not moved the leader of the keyspace default to the oracle's node")
			}
		}
		return err
	})
}

// awaitAlmanac waits until the cluster is healthy and accepts writes.
func (c *cluster) awaitAlmanac(ctx context.Context) error {
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints[:min(c.size, maxFounders)]})
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	return until(ctx, func(ctx context.Context) error {
		if err := c.checkHealthy(ctx, a); err != nil {
			return err
		}
		_, err := a.KV.Put(ctx, []byte("ready"), nil)
		return err
	})
}

// checkHealthy returns an error unless all nodes are alive and every range has a leader and all its
// replicas.
func (c *cluster) checkHealthy(ctx context.Context, a *client.Client) error {
	s, err := a.Cluster.Status(ctx)
	if err != nil {
		return err
	}
	if int(s.GetNodesAlive()) != c.size || s.GetRangesWithoutLeader() > 0 || s.GetRangesBelowTarget() > 0 {
		return fmt.Errorf("%d nodes are alive, %d of %d ranges have no leader, %d are under-replicated: %v",
			s.GetNodesAlive(),
			s.GetRangesWithoutLeader(), s.GetRanges(), s.GetRangesBelowTarget(), s.GetProblems())
	}
	return nil
}

func (c *cluster) layOutEtcd(p programs) error {
	ports, err := localcluster.FreePorts(2 * nodes)
	if err != nil {
		return err
	}
	var peers []string
	for i := range nodes {
		c.endpoints = append(c.endpoints, fmt.Sprintf("127.0.0.1:%d", ports[2*i]))
		peers = append(peers, fmt.Sprintf("127.0.0.1:%d", ports[2*i+1]))
	}
	c.addEtcdNodes(p, peers)
	return nil
}

// addEtcdNodes adds a node for each of c.endpoints, with the corresponding peer address.
func (c *cluster) addEtcdNodes(p programs, peers []string) {
	var members []string
	for i, peer := range peers {
		members = append(members, fmt.Sprintf("n%d=http://%s", i, peer))
	}
	for i := range peers {
		own, peer := "http://"+c.endpoints[i], "http://"+peers[i]
		c.addProcess(p.etcd, []string{
			"--name", fmt.Sprintf("n%d", i), "--data-dir", filepath.Join(c.dir, fmt.Sprintf("node%d", i)),
			"--listen-client-urls", own, "--advertise-client-urls", own,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(members, ","), "--initial-cluster-state", "new",
			"--quota-backend-bytes", "8589934592", // the default quota fills up too quickly
			"--log-level", "warn",
		})
	}
}

// awaitEtcd waits until every node accepts a write.
func (c *cluster) awaitEtcd(ctx context.Context) error {
	for _, e := range c.endpoints {
		s, err := workload.Etcd(ctx, e)
		if err != nil {
			return err
		}
		err = until(ctx, func(ctx context.Context) error { return s.Put(ctx, [][]byte{[]byte("ready")}, []byte("x")) })
		_ = s.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

const natsConfiguration = `
server_name: n%d
listen: 127.0.0.1:%d
jetstream { store_dir: %q, sync_interval: always, max_file_store: 20GB }
cluster { name: bench, listen: 127.0.0.1:%d, routes: [%s] }
`

func (c *cluster) layOutNATS(p programs) error {
	ports, err := localcluster.FreePorts(2 * nodes)
	if err != nil {
		return err
	}
	var routes []string
	for i := range nodes {
		routes = append(routes, fmt.Sprintf("nats://127.0.0.1:%d", ports[2*i+1]))
	}
	if err := os.MkdirAll(c.dir, 0o755); err != nil {
		return err
	}
	for i := range nodes {
		c.endpoints = append(c.endpoints, fmt.Sprintf("127.0.0.1:%d", ports[2*i]))
		file := filepath.Join(c.dir, fmt.Sprintf("node%d.conf", i))
		text := fmt.Sprintf(natsConfiguration, i, ports[2*i], filepath.Join(c.dir, fmt.Sprintf("node%d", i)),
			ports[2*i+1], strings.Join(routes, ", "))
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			return err
		}
		c.addProcess(p.nats, []string{"--config", file})
	}
	return nil
}

// awaitNATS waits until streams can be created.
func (c *cluster) awaitNATS(ctx context.Context) error {
	return until(ctx, func(ctx context.Context) error {
		for _, e := range c.endpoints {
			conn, err := natsgo.Connect(e)
			if err != nil {
				return err
			}
			js, err := jetstream.New(conn)
			if err == nil {
				_, err = js.CreateOrUpdateStream(ctx, jetstream.StreamConfig{
					Name: "ready", Subjects: []string{"ready"}, Replicas: nodes, Storage: jetstream.FileStorage,
				})
			}
			conn.Close()
			if err != nil {
				return err
			}
		}
		return nil
	})
}
