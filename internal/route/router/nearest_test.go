package router

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Reads go to the node with the lowest latency, avoid an unresponsive node, and return to it once
// it may have recovered.
func TestReadsGoToTheNearestNode(t *testing.T) {
	n := latencyTracker{times: make(map[base.NodeID]time.Duration)}
	d := &base.RangeDescriptor{
		Replicas: []base.ReplicaDescriptor{
			{Node: 1, Role: base.RoleServing}, {Node: 2, Role: base.RoleServing}, {Node: 3, Role: base.RoleJoining},
		},
	}
	takes := map[base.NodeID]time.Duration{1: 10 * time.Millisecond, 2: time.Millisecond}
	newest := &wire.ReadRequest{Newest: true}
	reads := func(silent base.NodeID) map[base.NodeID]int {
		asked := make(map[base.NodeID]int)
		for range 1000 {
			node := n.pick(0, d, newest)
			asked[node]++
			if node == silent {
				n.recordLatency(node, time.Second, fault.New(fault.Unavailable, "silent"))
			} else {
				n.recordLatency(node, takes[node], nil)
			}
		}
		return asked
	}
	if asked := reads(0); asked[1] < 1 || asked[2] < 900 || asked[3] != 0 {
		t.Errorf("node 2 is nearest; asked: %v", asked)
	}
	if asked := reads(2); asked[1] < 900 || asked[2] < 1 {
		t.Errorf("node 2 is silent; asked: %v", asked)
	}
	if asked := reads(0); asked[2] < 500 {
		t.Errorf("node 2 is back; asked: %v", asked)
	}
	for i := range d.Replicas {
		d.Replicas[i].Role = base.RoleVoter
	}
	if node := n.pick(0, d, newest); node != 0 {
		t.Errorf("node %d is asked instead of the leader", node)
	}
	if node := n.pick(0, d, &wire.ReadRequest{Newest: true, Age: time.Second}); node == 0 {
		t.Error("any replica may serve a bounded read")
	}
}
