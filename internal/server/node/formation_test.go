package node

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func startAll(t *testing.T, options []Options) []*Node {
	t.Helper()
	nodes := make([]*Node, len(options))
	for i, o := range options {
		nodes[i] = start(t, o)
	}
	return nodes
}

// members waits until every node belongs to one and the same cluster.
func members(t *testing.T, nodes []*Node) base.ClusterID {
	t.Helper()
	var cluster base.ClusterID
	seen := make(map[base.NodeID]bool)
	for _, n := range nodes {
		select {
		case <-n.self.Joined():
		case <-poll.Context(t, 20*time.Second).Done():
			t.Fatalf("node %s has no identity", n.PeerAddress())
		}
		poll.True(t, "a node with an identity to start its member", func() bool { return memberOf(n) != nil })
		id := n.self.Identity()
		if cluster.IsZero() {
			cluster = id.Bootstrap.Cluster
		}
		if id.Bootstrap.Cluster != cluster {
			t.Fatalf("clusters %s and %s were formed", cluster, id.Bootstrap.Cluster)
		}
		if seen[id.Node] {
			t.Fatalf("two nodes are node %d", id.Node)
		}
		seen[id.Node] = true
	}
	return cluster
}

func TestInitOnAllNodesAtOnceFormsOneCluster(t *testing.T) {
	t.Parallel()
	nodes := startAll(t, joined(t, 3))
	var wg sync.WaitGroup
	for _, n := range nodes {
		wg.Go(func() {
			if _, _, err := n.bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	members(t, nodes)
	c := connect(t, nodes...)
	put(t, c, "a", "1")
	wantValue(t, c, "a", "1")
	first, _, err := nodes[1].bootstrapper.Init(t.Context(), 0)
	if err != nil || first != nodes[0].self.Identity().Bootstrap.Cluster {
		t.Fatalf("init of a formed cluster: %s %v", first, err)
	}
}

func TestInitWithoutAMajorityFailsAndMayBeRepeated(t *testing.T) {
	t.Parallel()
	options := joined(t, 3)
	nodes := startAll(t, options[:1])
	_, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0)
	wantFault(t, err, fault.Unavailable)
	if nodes[0].self.Identity() != nil {
		t.Fatal("a node decided without a majority")
	}
	nodes = append(nodes, startAll(t, options[1:2])...)
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	put(t, connect(t, nodes...), "a", "1")
	// The third comes late and registers by itself.
	nodes = append(nodes, startAll(t, options[2:])...)
	members(t, nodes)
}

func TestLateNodeRegistersAndServes(t *testing.T) {
	t.Parallel()
	founder := start(t, testOptions(t.TempDir()))
	put(t, connect(t, founder), "a", "1")
	o := testOptions(t.TempDir())
	o.Join = []string{founder.PeerAddress()}
	late := start(t, o)
	if members(t, []*Node{founder, late}); late.self.Identity().Node == 1 {
		t.Fatal("the late node got the founder's id")
	}
	wantValue(t, connect(t, late), "a", "1")
	id := late.self.Identity().Node
	stop(late)
	o.Join = nil
	again := start(t, o)
	if again.self.Identity().Node != id {
		t.Fatalf("node %d came back as %d", id, again.self.Identity().Node)
	}
	wantValue(t, connect(t, again), "a", "1")
}

// A node whose --join lists no other node waits until a Join call names a peer.
func TestWaitingNodeJoinsOnRequest(t *testing.T) {
	t.Parallel()
	founder, other := start(t, testOptions(t.TempDir())), start(t, testOptions(t.TempDir()))
	put(t, connect(t, founder), "a", "1")
	waiting, empty := start(t, joined(t, 1)[0]), start(t, joined(t, 1)[0])
	c := connect(t, waiting)
	join := func(peers ...string) (string, uint64, error) {
		r, err := c.Cluster.Join(poll.Context(t, 20*time.Second), peers)
		return r.GetClusterId(), r.GetNodeId(), err
	}
	for _, wrong := range []struct {
		peers []string
		says  string
	}{
		{nil, "no peer address was given"},
		{[]string{"no-port"}, "peer no-port does not respond"},
		{[]string{empty.PeerAddress()}, "has not joined a cluster yet"},
		{freeAddresses(t, 1), "does not respond"},
	} {
		if _, _, err := join(wrong.peers...); err == nil || !strings.Contains(fmt.Sprintf("%+v", err), wrong.says) {
			t.Errorf("join %v: %v, want %q", wrong.peers, err, wrong.says)
		}
	}
	for range 2 { // it may be repeated
		cluster, id, err := join(freeAddresses(t, 1)[0], founder.PeerAddress())
		if err != nil || cluster != founder.self.Identity().Bootstrap.Cluster.String() ||
			id != uint64(waiting.self.Identity().Node) {
			t.Fatalf("joined cluster %q as node %d: %v", cluster, id, err)
		}
		// another client, because one that has met the founder may go on there
		wantValue(t, connect(t, waiting), "a", "1")
	}
	if _, _, err := join(other.PeerAddress()); err == nil ||
		!strings.Contains(err.Error(), "to cluster "+other.self.Identity().Bootstrap.Cluster.String()) {
		t.Errorf("joining a second cluster: %v", err)
	}
}

func TestWaitingNodeSuggestsInit(t *testing.T) {
	t.Parallel()
	n := start(t, joined(t, 2)[0])
	command := "almanac init --endpoints " + n.Address()
	c := connect(t, n)
	poll.Until(t, 20*time.Second, "an error that tells to run "+command, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		defer cancel()
		_, err := c.KV.Get(ctx, []byte("a"))
		if e, ok := err.(*client.Error); ok && strings.Contains(e.Remedy, command) {
			return nil
		}
		return fmt.Errorf("it says %v", err)
	})
	st, err := c.Cluster.Status(poll.Context(t, 5*time.Second))
	if err != nil || len(st.Problems) != 1 || !strings.Contains(st.Problems[0], command) {
		t.Errorf("status %v %v does not tell to run %s", st, err, command)
	}
}
