package allocator

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// pair returns a cluster of two nodes in two zones. The system range is on the given nodes.
func pair(t *testing.T, system ...base.NodeID) *disks {
	s := &disks{simulated: simulate(t, 0, 0), foreign: make(map[base.NodeID]uint64)}
	s.joinAt(zone(0))
	s.joinAt(zone(1))
	span := keys.KeyspaceSpan(base.SystemKeyspace)
	s.start(catalogue.NewRange(base.SystemRange, span, base.SystemKeyspace, 0, system), system[0])
	return s
}

func TestNewRangesOfTwoNodesStayWithTheSystemRange(t *testing.T) {
	for name, x := range map[string]struct {
		system   []base.NodeID
		replicas int
		in       string
		used     uint64 // percent of the first node's disk
		want     []base.NodeID
	}{
		"on the first":    {system: []base.NodeID{1}, want: []base.NodeID{1}},
		"on the second":   {system: []base.NodeID{2}, want: []base.NodeID{2}},
		"after shrinking": {system: []base.NodeID{3, 2, 1}, want: []base.NodeID{1}},
		"a fuller disk":   {system: []base.NodeID{1}, used: 78, want: []base.NodeID{1}},
		"a full disk":     {system: []base.NodeID{1}, used: 82, want: []base.NodeID{2}},
		"one replica":     {system: []base.NodeID{1}, replicas: 1, want: []base.NodeID{1, 2}},
		"two replicas":    {system: []base.NodeID{1}, replicas: 2, want: []base.NodeID{1, 2}},
		"the other zone":  {system: []base.NodeID{1}, in: "zone=b", want: []base.NodeID{2}},
		"both zones":      {system: []base.NodeID{1}, in: "region=eu", want: []base.NodeID{1}},
	} {
		s := pair(t, x.system...)
		s.Nodes[1].Capacity = Capacity{DiskTotal: 101 * gib, DiskFree: (101 - x.used) * gib}
		s.Nodes[1].bytes = x.used * gib
		hosts, err := s.Hosts(x.replicas, catalogue.Domains{In: x.in}, s.now)
		if err != nil || !slices.Equal(idsOf(hosts.Nodes), x.want) {
			t.Errorf("%s: new ranges go to %v: %v", name, idsOf(hosts.Nodes), err)
		}
	}
}

// strand creates a topic whose only range is on node 2, as the previous release would have.
func (s *disks) strand(topic catalogue.Topic) base.RangeID {
	topic.Partitions = 1
	topic.ID = base.TopicID(s.Catalogue.Topics.Len() + 1)
	topic.Name = string(rune('a' + topic.ID))
	s.record(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic))
	d := catalogue.NewRange(s.unusedRange(), keys.PartitionSpan(topic.ID, 0, 1), 0, topic.ID, []base.NodeID{2})
	s.start(d, 2)
	return d.Range
}

func TestTwoNodesGatherOnlyRangesThatNoUserHasPlaced(t *testing.T) {
	s := pair(t, 1)
	strayed := s.strand(catalogue.Topic{})
	counted := s.strand(catalogue.Topic{Replicas: 1})
	confined := s.strand(catalogue.Topic{Domains: catalogue.Domains{In: "zone=b"}})
	wantOn := func(when string, id base.RangeID, node base.NodeID) {
		t.Helper()
		if got := nodesOf(s.Catalogue.Range(id)); !slices.Equal(got, []base.NodeID{node}) {
			t.Errorf("%s, range %d is on %v", when, id, got)
		}
	}

	s.NoRebalance = true
	s.run()
	wantOn("without balancing", strayed, 2)
	s.NoRebalance = false
	s.foreign[1] = 79
	s.run()
	wantOn("without room", strayed, 2)
	s.foreign[1] = 60
	s.run()
	wantOn("with room", strayed, 1)
	wantOn("with room", counted, 2)
	wantOn("with room", confined, 2)
	if got := s.SoleCopies(); !slices.Equal(got, []base.NodeID{1, 2}) {
		t.Errorf("the only copies are on %v", got)
	}

	s.move(t, catalogue.Move{Range: strayed, From: 1, To: 2})
	s.run()
	wantOn("after a user's move", strayed, 2)
}

func TestTwoNodesShedOnlyFromAFullDisk(t *testing.T) {
	s := pair(t, 1)
	for range 10 {
		s.create(catalogue.Topic{Partitions: 8})
	}
	s.size = func(base.RangeID) uint64 { return 8 * gib }
	if used, _ := s.run(); !slices.Equal(used, []uint32{88, 0}) {
		t.Errorf("the use is %v", used)
	}
	s.foreign[1] = 4
	if used, late := s.run(); !slices.Equal(used, []uint32{84, 8}) || late > 0 {
		t.Errorf("the use is %v, and the planner still took %d steps", used, late)
	}
}

func TestTwoNodesDrainAndGrow(t *testing.T) {
	s := pair(t, 1)
	s.create(catalogue.Topic{Partitions: 8})
	s.order(t, catalogue.Drain{Node: 1})
	s.run()
	s.Catalogue.Delete(base.PointSpan(catalogue.DrainKey(1)))
	s.create(catalogue.Topic{Partitions: 8})
	s.run()
	if got := s.SoleCopies(); !slices.Equal(got, []base.NodeID{2}) {
		t.Errorf("after a drain, the only copies are on %v", got)
	}
	s.joinAt(zone(2))
	s.run()
	if counts := s.counts(); !slices.Equal(counts, []int{3, 3, 3}) || s.SoleCopies() != nil {
		t.Errorf("with a third node, the counts are %v", counts)
	}
}

func TestNodeInMaintenanceCostsNewRangesNoCopy(t *testing.T) {
	for _, alive := range [][]base.NodeID{{1, 2, 3}, {1, 2}} {
		v := view(t, 3, alive...)
		v.order(t, catalogue.Drain{Node: 3, OnlyLeaders: true})
		if hosts, err := v.Hosts(0, catalogue.Domains{}, minute); err != nil || hosts.Replicas != 3 {
			t.Errorf("with nodes %v alive, new ranges get %d replicas: %v", alive, hosts.Replicas, err)
		}
	}
}
