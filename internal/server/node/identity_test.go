package node

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// empty removes what is in a directory.
func empty(t *testing.T, dir string) {
	t.Helper()
	if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o750)); err != nil {
		t.Fatal(err)
	}
}

// copied returns a copy of a directory.
func copied(t *testing.T, dir string) string {
	t.Helper()
	to := t.TempDir()
	if err := os.CopyFS(to, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	return to
}

// Two of three nodes acknowledge a write. One of them returns with an empty data directory,
// together with the node that never received the write. These two must not count as a majority.
// Once the third node is back, the emptied node joins as a new node and replaces its former self.
func TestAnEmptiedNodeIsANewNode(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	stop(nodes[1])
	put(t, connect(t, nodes[0], nodes[2]), "b", "2")
	stop(nodes[0])
	stop(nodes[2])
	empty(t, options[2].DataDir)

	nodes[1] = start(t, options[1])
	nodes[2] = start(t, options[2])
	c := connect(t, nodes[1])
	for range 4 {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		kv, err := c.KV.Get(ctx, []byte("b"))
		cancel()
		if err == nil {
			t.Fatalf("without the one node that has it, b was read as %v", kv)
		}
	}
	nodes[0] = start(t, options[0])
	members(t, nodes)
	if id := nodes[2].self.Identity(); id.Node != 4 {
		t.Errorf("the emptied node came back as node %d", id.Node)
	}
	whole(t, nodes[2])
	if got := localValue(t, nodes[2], "b"); got != "2" {
		t.Errorf("the new node has b = %q", got)
	}
	stop(nodes[0])
	put(t, connect(t, nodes[1], nodes[2]), "c", "3") // it votes
}

// failed waits until a node has ended by itself.
func failed(t *testing.T, n *Node) *fault.Error {
	t.Helper()
	select {
	case err := <-n.Failed():
		stop(n)
		return wantFault(t, err, fault.Invalid)
	case <-poll.Context(t, 30*time.Second).Done():
		t.Fatal("the node goes on")
		return nil
	}
}

// A node with an older copy of its data has forgotten votes and acknowledged writes.
func TestStaleDataDirectoryIsRejected(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes...)
	put(t, c, "a", "1")
	stop(nodes[2])
	old := copied(t, options[2].DataDir)
	for range 2 {
		nodes[2] = start(t, options[2])
		whole(t, nodes[2])
		put(t, c, "b", "2")
		poll.Until(t, 20*time.Second, "the others know of its restart", func(context.Context) error {
			for _, n := range nodes[:2] {
				if known := n.self.Identity().Known; len(known) != 3 ||
					known[2].Incarnation != nodes[2].self.Descriptor().Incarnation {
					return errors.New("not yet")
				}
			}
			return nil
		})
		stop(nodes[2])
	}
	o := options[2]
	o.DataDir = old
	f := failed(t, start(t, o))
	if !strings.Contains(f.Text, "node 3 has since run with another data directory") {
		t.Errorf("%q", f.Text)
	}
	// A supervisor that starts it again and again gets nowhere.
	_, err := Start(o)
	wantFault(t, err, fault.Invalid)
	empty(t, old)
	n := start(t, o)
	members(t, append(nodes[:2:2], n))
	whole(t, n)
	if got := localValue(t, n, "b"); got != "2" {
		t.Errorf("b is %q", got)
	}
}

// Two processes with the same data would vote twice, and acknowledge writes that the other one
// lacks.
func TestOnlyOneCopyOfADataDirectoryRuns(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes...)
	stop(nodes[2])
	second := options[2]
	second.DataDir = copied(t, options[2].DataDir)
	addresses := freeAddresses(t, 2)
	second.Listen, second.Peer = addresses[0], addresses[1]
	nodes[2] = start(t, options[2])
	put(t, c, "a", "1")
	poll.Until(t, 20*time.Second, "the others know of its restart", func(context.Context) error {
		for _, n := range nodes[:2] { // one that does not may take the copy for the node
			if known := memberOf(n).directory.List(); known[2].Incarnation != nodes[2].self.Descriptor().Incarnation {
				return errors.New("not yet")
			}
		}
		return nil
	})
	// The copy advertises the original's address, so only its peers can recognize it.
	second.AdvertisePeer = options[2].Peer
	f := failed(t, start(t, second))
	if !strings.Contains(f.Text, "copies of one data directory") {
		t.Errorf("%q", f.Text)
	}
	put(t, c, "b", "2")
	whole(t, nodes[2])
	select {
	case err := <-nodes[2].Failed():
		t.Errorf("the first process ended too: %v", err)
	default:
	}
}

// Two of three nodes restart with their data at new addresses, which --join lists. The third node
// does not know the new addresses, and neither moved node has the other's stored.
func TestNodesThatMovedFindOneAnother(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	for _, i := range []int{1, 2} {
		stop(nodes[i])
	}
	peers, clients := freeAddresses(t, 2), freeAddresses(t, 2)
	for k, i := range []int{1, 2} {
		options[i].Peer, options[i].Listen = peers[k], clients[k]
		options[i].AdvertisePeer, options[i].Advertise = "", ""
		options[i].Join = append([]string{options[0].Peer}, peers...)
	}
	nodes[1], nodes[2] = start(t, options[1]), start(t, options[2])
	put(t, connect(t, nodes[1]), "b", "2")
	poll.Until(t, 20*time.Second, "the catalogue follows", func(ctx context.Context) error {
		list, err := connect(t, nodes[0]).Cluster.Nodes(ctx)
		if err != nil {
			return err
		}
		for i, n := range list {
			if n.GetPeerAddress() != options[i].Peer {
				return errors.New(n.GetPeerAddress())
			}
		}
		return nil
	})
	// The two alone, without the one whose address stayed.
	stop(nodes[0])
	put(t, connect(t, nodes[1:]...), "c", "3")
}

// The commands for three nodes in README, with localhost in place of 127.0.0.1.
func TestNodesFormAClusterByName(t *testing.T) {
	t.Parallel()
	options := joined(t, 3)
	for i := range options {
		name := func(addr string) string { return strings.Replace(addr, "127.0.0.1", "localhost", 1) }
		options[i].Peer, options[i].Listen = name(options[i].Peer), "localhost:0"
		for j, addr := range options[i].Join {
			if j == 0 {
				options[i].Join = slices.Clone(options[i].Join)
			}
			options[i].Join[j] = name(addr)
		}
	}
	nodes := startAll(t, options)
	if _, _, err := nodes[1].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	for _, n := range nodes {
		if !strings.HasPrefix(n.Address(), "localhost:") || strings.HasSuffix(n.Address(), ":0") {
			t.Errorf("a node advertises %s", n.Address())
		}
	}
	put(t, connect(t, nodes...), "a", "1")
}
