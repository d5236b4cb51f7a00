package node

import (
	"context"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// wantLastKnownNodes checks that a node lists all nodes, and that it can reach only itself.
func wantLastKnownNodes(t *testing.T, survivor *Node, total int) {
	t.Helper()
	list, err := connect(t, survivor).Cluster.LastKnown().Nodes(poll.Context(t, 20*time.Second))
	if err != nil || len(list) != total {
		t.Fatalf("last known nodes: %v, %v", list, err)
	}
	for _, n := range list {
		if n.GetAlive() != (n.GetAddress() == survivor.Address()) || n.GetState() != "unknown" {
			t.Errorf("last known node: %v", n)
		}
	}
}

func TestNodeListsLastKnownStateWithoutQuorum(t *testing.T) {
	t.Parallel()
	nodes, _ := chained(t)
	known := connect(t, nodes[0]).Cluster.LastKnown()
	poll.Until(t, 20*time.Second, "the first node's copy of the catalogue", func(ctx context.Context) error {
		_, err := known.RangeOf(ctx, "k", []byte("a"))
		return err
	})
	stop(nodes[1])
	stop(nodes[2])

	wantLastKnownNodes(t, nodes[0], 3)
	ctx := poll.Context(t, 20*time.Second)
	ranges, err := known.Ranges(ctx, "", "")
	var names []string
	for _, r := range ranges {
		names = append(names, r.GetKeyspace()+" "+r.GetState())
	}
	if err != nil || !slices.Equal(names, []string{"system unknown", "default unknown", "k unknown"}) {
		t.Fatalf("last known ranges: %q, %v", names, err)
	}
	if r, err := known.RangeOf(ctx, "", []byte("a")); err != nil || len(r.GetReplicas()) != 3 {
		t.Errorf("the last known range of a key: %v, %v", r, err)
	}
}

func TestNodeWithoutCatalogueListsSystemRange(t *testing.T) {
	t.Parallel()
	first := start(t, testOptions(t.TempDir()))
	o := testOptions(t.TempDir())
	o.Join = []string{first.PeerAddress()}
	second := start(t, o)
	poll.True(t, "the second node's membership", func() bool { return memberOf(second) != nil })
	put(t, connect(t, second), "a", "1") // a new node serves only after its first heartbeat
	stop(first)                          // a cluster of two nodes keeps only one replica of each range

	wantLastKnownNodes(t, second, 2)
	ranges, err := connect(t, second).Cluster.LastKnown().Ranges(poll.Context(t, 20*time.Second), "", "")
	if err != nil || !slices.EqualFunc(ranges, []base.RangeID{base.SystemRange},
		func(r *almanacv1.RangeInfo, id base.RangeID) bool {
			return r.GetRangeId() == uint64(id) && slices.Equal(r.GetReplicas(), []uint64{1})
		}) {
		t.Errorf("last known ranges: %v, %v", ranges, err)
	}
}
