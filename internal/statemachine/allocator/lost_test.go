package allocator

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// renew makes a node another instance, which has lost what it held.
func (v *View) renew(t *testing.T, id base.NodeID, peer string) {
	t.Helper()
	d := *v.Catalogue.Nodes.Get(catalogue.NodeKey(id))
	d.Instance++
	d.Peer = peer
	if err := v.Catalogue.Put(catalogue.NodeKey(id), catalogue.NodeTable.Encode(&d)); err != nil {
		t.Fatal(err)
	}
}

// A lost replica is removed immediately. Its node gets the replacement if no other node is
// eligible.
func TestLostReplicasAreReplaced(t *testing.T) {
	for _, nodes := range []int{3, 4} {
		v := view(t, nodes)
		v.DownAfter = time.Hour
		d := catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3})
		v.hold(t, d)
		v.renew(t, 3, "c:1")
		if !v.Lost(d.Replicas[2]) || v.Lost(d.Replicas[1]) {
			t.Error("it does not know which replica is lost")
		}
		alive := []base.NodeID{1, 2, 3, 4}[:nodes]
		v.report(t, alive...)
		v.Report(3, false, nil, []base.RangeID{10})
		first := v.Pass(minute).Members()
		if len(first) != 1 || first[0].Members[2].Role != base.RoleOutgoing || len(first[0].Members) != 3 {
			t.Fatalf("first %+v", first)
		}
		v.settle(t, alive...)
		now := v.Catalogue.Range(10)
		if len(now.Replicas) != 3 || slices.ContainsFunc(now.Replicas, v.Lost) ||
			slices.ContainsFunc(now.Replicas, func(r base.ReplicaDescriptor) bool { return r.Replica == 3 }) {
			t.Errorf("of %d nodes it is on %+v", nodes, now.Replicas)
		}
	}
}

// A node's replicas are replaced immediately if a new node takes its address.
func TestNodeIsReplacedWhenItsAddressIsReused(t *testing.T) {
	v := view(t, 4)
	v.DownAfter = time.Hour
	v.hold(t, catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3}))
	if v.settle(t, 1, 2, 4) != 0 {
		t.Error("a silent node is replaced at once")
	}
	d := *v.Catalogue.Nodes.Get(catalogue.NodeKey(3))
	d.Peer = ""
	if err := v.Catalogue.Put(catalogue.NodeKey(3), catalogue.NodeTable.Encode(&d)); err != nil {
		t.Fatal(err)
	}
	v.settle(t, 1, 2, 4)
	if got := nodesOf(v.Catalogue.Range(10)); !slices.Equal(got, []base.NodeID{1, 2, 4}) {
		t.Errorf("the range is on %v", got)
	}
}
