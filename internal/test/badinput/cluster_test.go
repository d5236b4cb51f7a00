//go:build e2e

package badinput

import (
	"context"
	encoding "encoding/binary"
	"encoding/hex"
	"io"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// awaitLog waits until the log of a node contains a text.
func awaitLog(t *testing.T, n *localcluster.Node, says string) {
	t.Helper()
	poll.True(t, says, func() bool { return strings.Contains(n.LogTail(1<<20), says) })
}

// A node that has data stays in its cluster if --join names another cluster, and logs the mismatch.
func TestNodeIgnoresJoinOfAnotherCluster(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	other, _ := single(t)
	c := processes(t, 1)
	n := c.Nodes[0]
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	s := shell{n.Address}
	s.ok(t, "kv", "put", "witness", "unharmed")
	_ = n.Stop(t.Context())

	path, _ := binary()
	moved, err := localcluster.New(localcluster.Options{
		Binary: path, Dir: t.TempDir(), Nodes: 1, Memory: "128MiB", Args: []string{"--join", other.Peer},
	})
	if err != nil {
		t.Fatal(err)
	}
	moved.Nodes[0].Dir = n.Dir
	if err := moved.Nodes[0].Start(); err != nil {
		t.Fatal(err)
	}
	defer moved.KillAll()
	awaitLog(t, moved.Nodes[0], "belongs to a different cluster")
	awaitLog(t, moved.Nodes[0], "remedy")
	unharmed(t, moved.Nodes[0], shell{moved.Endpoints()})
}

type ignored struct{}

func (ignored) Receive(base.NodeID, []wire.Message) {}

// A node rejects connections from a node of another cluster, and both nodes log the reason.
func TestNodeRejectsPeerOfAnotherCluster(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	g, err := transport.NewLinks(transport.Options{
		Self: base.NodeDescriptor{Node: 2}, Cluster: base.ClusterID{1}, Handler: ignored{},
		Resolve: func(base.NodeID) (string, bool) { return n.Peer, true },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer g.Close()
	g.Send(1, transport.ClassCalls, wire.Message{Call: &wire.Call{ID: 1, Method: wire.MethodClockSample}})
	awaitLog(t, n, "belongs to cluster "+base.ClusterID{1}.String())
	unharmed(t, n, s)
}

// A node rejects each invalid message of a peer individually.
func TestNodeRejectsInvalidPeerMessages(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	c := connect(t, client.Options{}, n.Address)
	st, err := c.Cluster.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	id, err := hex.DecodeString(st.ClusterId)
	if err != nil {
		t.Fatal(err)
	}
	g, err := transport.NewLinks(transport.Options{
		Self: base.NodeDescriptor{Node: 2}, Cluster: base.ClusterID(id), Handler: ignored{},
		Resolve: func(base.NodeID) (string, bool) { return n.Peer, true },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer g.Close()
	r := rand.New(rand.NewPCG(5, 6))
	small := func() uint64 {
		if r.IntN(8) == 0 {
			return r.Uint64()
		}
		return uint64(r.IntN(14))
	}
	for i := range 3000 {
		method := wire.Method(r.IntN(40))
		if method == wire.MethodReplicaRemove {
			continue // this is a valid message
		}
		g.Send(1, transport.ClassCalls, wire.Message{Call: &wire.Call{
			ID: uint64(i), Method: method, Range: base.RangeID(small()), TimeoutMS: uint32(r.IntN(100)),
			Body: garbage(r),
		}})
		term := small()
		m := &replication.Message{
			Range: base.RangeID(r.IntN(3)), From: base.ReplicaID(small()), To: 1, Protocol: base.ProtocolRaft, Epoch: 1,
			Prev: base.LogMark{Index: small(), Term: small()}, Body: []byte{byte(r.IntN(20)), byte(r.IntN(8))},
		}
		for _, n := range []uint64{term, small(), small(), small() >> 1} { // as raft's package encodes them
			m.Body = encoding.AppendUvarint(m.Body, n)
		}
		if r.IntN(8) == 0 {
			m.Epoch, m.Body = small(), garbage(r)
		}
		if r.IntN(3) == 0 {
			m.Entries = []base.Entry{
				{Index: m.Prev.Index + 1, Term: term, Type: base.EntryType(r.IntN(6)), Data: garbage(r)},
			}
		}
		if r.IntN(5) == 0 {
			m.Snapshot = &replication.SnapshotMeta{Mark: base.LogMark{Index: small(), Term: small()},
				Config: replication.Configuration{Epoch: 1, Members: []base.ReplicaDescriptor{
					{Node: 1, Replica: 1, Role: base.RoleVoter},
					{Node: 2, Replica: base.ReplicaID(small()), Role: base.RoleVoter},
				}}}
		}
		g.Send(1, transport.ClassReplication, wire.Message{Replication: m})
	}
	poll.True(t, "the node has received it", func() bool { return received(t, n) > 2000 })
	unharmed(t, n, s)
}

// received returns the number of messages in a node's metrics.
func received(t *testing.T, n *localcluster.Node) (total float64) {
	t.Helper()
	resp, err := http.Get("http://" + n.HTTP + "/metrics")
	if err != nil {
		t.Fatalf("%v: %s", err, n.LogTail(4096))
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	for line := range strings.Lines(string(body)) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "} ")
		if strings.HasPrefix(name, "almanac_transport_messages_total") &&
			strings.Contains(name, `direction="received"`) {
			count, _ := strconv.ParseFloat(value, 64)
			total += count
		}
	}
	return total
}

// Requests to a range that has no quorum fail with an error that names the range.
func TestLostQuorumErrorNamesRange(t *testing.T) {
	tier.NeedProcesses(t)
	tier.Long(t)
	t.Parallel()
	c := processes(t, 3)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	s := shell{c.Endpoints()}
	awaitLog(t, c.Nodes[0], "almanac init")
	awaitLog(t, c.Nodes[1], "almanac init")
	awaitLog(t, c.Nodes[2], "almanac init")
	s.ok(t, "init")
	s.ok(t, "kv", "put", "witness", "unharmed")
	s.ok(t, "topic", "create", "t")
	c.Nodes[0].Kill()
	c.Nodes[1].Kill()
	t.Run("meanwhile", func(t *testing.T) { withoutMajority(t, c.Nodes[2].Address) })
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	if out := s.ok(t, "kv", "get", "witness"); !strings.Contains(out, "unharmed") {
		t.Errorf("after the nodes came back: %q", out)
	}
}

func withoutMajority(t *testing.T, address string) {
	left := shell{address}
	for _, args := range []string{"kv|get|witness", "kv|put|k|v", "topic|create|u", "event|publish|t|x", "topic|list"} {
		t.Run(args, func(t *testing.T) {
			t.Parallel()
			// The timeout is far above the node's own, so the node's error always arrives first.
			o := left.run(t, "", append(strings.Split(args, "|"), "--request-timeout", "30s")...)
			if o.code == 0 || !strings.Contains(o.Error, "range ") || o.Remedy == "" {
				t.Errorf("exit %d: %s", o.code, o.stderr)
			}
		})
	}
	t.Run("etcd", func(t *testing.T) {
		t.Parallel()
		e := etcdClient(t, address)
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
		defer cancel()
		if _, err := e.Get(ctx, "witness"); err == nil {
			t.Error("a read without a majority was answered")
		}
	})
}
