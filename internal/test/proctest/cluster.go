package proctest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// Protocol is the test flag -protocol. It selects the replication protocol of the default keyspace
// in the clusters that Form creates.
var Protocol = tier.ProtocolFlag("raft",
	"the replication protocol of tests that do not choose one: raft or chain")

// Cluster is a cluster of node processes, with a client that connects to all of them.
type Cluster struct {
	*localcluster.Cluster
	Client *client.Client
	t      *testing.T
}

// NewCluster prepares a cluster but starts no node. The nodes are killed when the test ends, and
// the tails of their logs are printed if it failed.
func NewCluster(t *testing.T, o localcluster.Options) *Cluster {
	t.Helper()
	lc, err := localcluster.New(o)
	if err != nil {
		t.Fatal(err)
	}
	c := &Cluster{Cluster: lc, t: t}
	t.Cleanup(func() {
		if t.Failed() {
			for _, n := range lc.Nodes {
				t.Logf("--- end of node %d's log ---\n%s", n.Index, n.LogTail(4000))
			}
		}
		lc.KillAll()
	})
	c.Client = c.NewClient(client.Options{})
	return c
}

// NewClient returns a client that is closed when the test ends. It uses all nodes unless o
// specifies endpoints.
func (c *Cluster) NewClient(o client.Options) *client.Client {
	c.t.Helper()
	if o.Endpoints == nil {
		o.Endpoints = strings.Split(c.Endpoints(), ",")
	}
	cl, err := client.Open(c.t.Context(), o)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = cl.Close() })
	return cl
}

// Form starts all nodes, forms a cluster and waits until it is healthy.
func (c *Cluster) Form() {
	c.t.Helper()
	if err := c.StartAll(); err != nil {
		c.t.Fatal(err)
	}
	c.AwaitListening(c.Nodes...)
	if len(c.Nodes) > 1 {
		poll.Until(c.t, 20*time.Second, "init", func(ctx context.Context) string {
			if _, err := c.Client.Cluster.Init(ctx); err != nil {
				return err.Error()
			}
			return ""
		})
	}
	c.Healthy(len(c.Nodes))
	if *Protocol != "raft" {
		c.applyProtocol()
	}
}

// applyProtocol switches the default keyspace to the protocol of the flag -protocol, and waits
// until all its ranges have switched.
func (c *Cluster) applyProtocol() {
	c.t.Helper()
	poll.Until(c.t, 30*time.Second, "the default keyspace to switch to "+*Protocol, func(ctx context.Context) string {
		r, err := c.Client.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{Name: "default", Protocol: Protocol})
		if err != nil {
			return err.Error()
		}
		if left := r.GetRangesLeft(); left > 0 {
			return fmt.Sprintf("%d ranges are left", left)
		}
		return ""
	})
}

// AwaitListening waits until nodes accept connections.
func (c *Cluster) AwaitListening(nodes ...*localcluster.Node) {
	c.t.Helper()
	poll.Until(c.t, 20*time.Second, "nodes to accept connections", func(context.Context) string {
		for _, n := range nodes {
			if !n.Running() {
				c.t.Fatalf("node %d exited: %s", n.Index, n.LogTail(2000))
			}
			if !n.AcceptsConnections() {
				return fmt.Sprintf("node %d does not accept connections", n.Index)
			}
		}
		return ""
	})
}

// Healthy waits until exactly the given number of nodes are alive, every range has a leader, and
// the timestamp oracle is ready.
func (c *Cluster) Healthy(alive int) {
	c.t.Helper()
	poll.Until(c.t, 30*time.Second, "the cluster to be healthy", func(ctx context.Context) string {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		s, err := c.Client.Cluster.Status(ctx)
		if err != nil {
			return err.Error()
		}
		if int(s.GetNodesAlive()) != alive || s.GetRangesWithoutLeader() > 0 || s.GetRanges() < 2 ||
			s.GetOracle() != almanacv1.OracleState_ORACLE_STATE_READY {
			return fmt.Sprintf("%d nodes alive, %d of %d ranges without leader, oracle %v, %v", s.GetNodesAlive(),
				s.GetRangesWithoutLeader(), s.GetRanges(), s.GetOracle(), s.GetProblems())
		}
		return ""
	})
}

// Leader waits until the leader of a range is a running node, and returns it.
func (c *Cluster) Leader(r base.RangeID) (leader *localcluster.Node) {
	c.t.Helper()
	poll.Until(c.t, 30*time.Second, fmt.Sprintf("a leader of range %d", r), func(ctx context.Context) string {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		nodes, err := c.Client.Cluster.Nodes(ctx)
		if err != nil {
			return err.Error()
		}
		ranges, err := c.Client.Cluster.Ranges(ctx, "", "")
		if err != nil {
			return err.Error()
		}
		for _, info := range ranges {
			for _, n := range nodes {
				if info.GetRangeId() != uint64(r) || n.GetNodeId() != info.GetLeader() {
					continue
				}
				if p := c.At(n.GetAddress()); p != nil && p.Running() {
					leader = p
					return ""
				}
			}
		}
		return "no running node is the leader"
	})
	return leader
}

// At returns the node with the given client address, or nil if there is none.
func (c *Cluster) At(address string) *localcluster.Node {
	for _, n := range c.Nodes {
		if n.Address == address {
			return n
		}
	}
	return nil
}

// Kill sends SIGKILL to a node and checks that its process is gone. The reason is only logged.
func (c *Cluster) Kill(n *localcluster.Node, reason string) {
	c.t.Helper()
	pid := n.PID()
	n.Kill()
	err := syscall.Kill(pid, 0)
	if pid == 0 || n.Running() || n.AcceptsConnections() || !errors.Is(err, syscall.ESRCH) {
		c.t.Fatalf("node %d, pid %d, is still running after kill -9 (%v)", n.Index, pid, err)
	}
	c.t.Logf("%s kill -9 of node %d (%s): pid %d is gone", Clock(), n.Index, reason, pid)
}

// Terminate stops a node with SIGTERM and returns how long that took.
func (c *Cluster) Terminate(n *localcluster.Node) time.Duration {
	c.t.Helper()
	began := time.Now()
	if err := n.Stop(poll.Context(c.t, 20*time.Second)); err != nil {
		c.t.Fatalf("node %d after SIGTERM: %v", n.Index, err)
	}
	return time.Since(began)
}

// Restart starts a node again.
func (c *Cluster) Restart(n *localcluster.Node) {
	c.t.Helper()
	if err := n.Start(); err != nil {
		c.t.Fatal(err)
	}
}
