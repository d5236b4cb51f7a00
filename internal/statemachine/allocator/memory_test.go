package allocator

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestDefaultMemoryHoldsFiveThousandQueues(t *testing.T) {
	for _, nodes := range []int{1, 3, 5} {
		s := simulate(t, nodes, 0)
		for _, n := range s.Nodes {
			n.Capacity.MemoryLimit = 2 * gib
		}
		hosts, err := s.Hosts(0, catalogue.Domains{}, s.now)
		if err != nil {
			t.Fatal(err)
		}
		var ranges []base.RangeDescriptor
		counters := &catalogue.Counters{Range: 10}
		for id := range base.TopicID(5000) {
			ranges = append(ranges, hosts.Ranges(&catalogue.Topic{ID: id + 1, Partitions: 8}, counters)...)
		}
		if err := s.CheckMemory(ranges, ShareForNew); err != nil {
			t.Errorf("%d nodes: %v", nodes, err)
		}
	}
}

func TestNodeWithoutMemoryGetsNoReplicaWhileOthersHaveSome(t *testing.T) {
	s := simulate(t, 4, 0)
	s.Nodes[1].Capacity.MemoryLimit = 330 << 10 // enough for three replicas
	for range 10 {
		s.create(catalogue.Topic{Partitions: 8})
	}
	s.rest("the creations")
	if got := s.tallies[1].replicas; got != 3 {
		t.Errorf("node 1 has %d replicas", got)
	}
}
