package allocator

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const gib = 1 << 30

// disks is a simulated cluster whose nodes have disks with 100 GiB of usable space. Range i has a
// size of 1 + i%5 GiB.
type disks struct {
	*simulated
	foreign map[base.NodeID]uint64 // GiB that other programs use
}

func withDisks(t *testing.T, nodes, ranges int) *disks {
	s := &disks{simulate(t, nodes, ranges), make(map[base.NodeID]uint64)}
	s.steady("the start")
	return s
}

// run lets the planner work for ten minutes, and returns the use of each disk and the number of
// steps in the second half of that time.
func (s *disks) run() (used []uint32, late int) {
	for second := range 600 {
		for id, n := range s.Nodes {
			for _, r := range s.held(id) {
				r.Bytes = uint64(1+r.Range%5) * gib
				s.set(id, r)
			}
			n.Capacity = Capacity{DiskTotal: 101 * gib, DiskFree: (101-s.foreign[id])*gib - n.bytes}
		}
		p := s.Pass(s.now)
		ended, _ := p.Ended()
		for _, m := range ended {
			s.Catalogue.Delete(base.PointSpan(catalogue.MoveKey(m.Range)))
		}
		for _, m := range p.Shed() {
			s.move(s.t, m)
		}
		if steps := s.second(); second >= 300 {
			late += steps
		}
	}
	for _, id := range s.alive(s.now) {
		used = append(used, s.Nodes[id].Capacity.UsedPercent())
	}
	return used, late
}

func TestFullDiskShedsAndNothingMovesBack(t *testing.T) {
	s := withDisks(t, 4, 20)
	before, _ := s.run()
	s.foreign[1] = 89 - uint64(before[0])
	if used, _ := s.run(); used[0] != 89 {
		t.Errorf("below the threshold, the use changes to %v", used)
	}
	s.foreign[1] += 8
	used, late := s.run()
	if used[0] > relievedPercent || used[0] < relievedPercent-5 || slices.Max(used[1:]) > crowdedPercent || late > 0 {
		t.Errorf("the use is %v, and the planner still took %d steps", used, late)
	}
	hosts, err := s.Hosts(0, catalogue.Domains{}, s.now)
	if err != nil || slices.Contains(idsOf(hosts.Nodes), 1) {
		t.Errorf("new ranges go to %v: %v", idsOf(hosts.Nodes), err)
	}
}

func TestNothingMovesIfAllDisksAreFull(t *testing.T) {
	s := withDisks(t, 4, 20)
	before, _ := s.run()
	for i, used := range before {
		s.foreign[base.NodeID(i+1)] = uint64(83 + 4*i - int(used))
	}
	steps := s.steps
	if s.run(); s.steps != steps {
		t.Errorf("the planner took %d steps", s.steps-steps)
	}
	if hosts, err := s.Hosts(0, catalogue.Domains{}, s.now); err != nil ||
		len(hosts.Nodes) != 3 || slices.Contains(idsOf(hosts.Nodes), 4) {
		t.Errorf("new ranges go to %v: %v", idsOf(hosts.Nodes), err)
	}
}

func TestBalancerDoesNotCrowdADisk(t *testing.T) {
	s := withDisks(t, 3, 15)
	s.join()
	s.foreign[4] = 70
	if used, late := s.run(); used[3] > crowdedPercent || used[3] < 75 || late > 0 {
		t.Errorf("the use is %v, and the planner still took %d steps", used, late)
	}
}

func TestBalancerAvoidsTheFullestOfCrowdedDisks(t *testing.T) {
	s := withDisks(t, 3, 15)
	before, _ := s.run()
	s.join()
	for i, used := range before {
		s.foreign[base.NodeID(i+1)] = 82 - uint64(used)
	}
	s.foreign[4] = 90
	if used, _ := s.run(); used[3] != 90 {
		t.Errorf("the use is %v", used)
	}
}

func TestCrowdedDiskKeepsItsZoneInUse(t *testing.T) {
	s := &disks{zoned(t, 12, 2, 1, 1), make(map[base.NodeID]uint64)}
	before, _ := s.run()
	s.foreign[4] = 95 - uint64(before[3])
	if used, _ := s.run(); used[3] != 95 {
		t.Errorf("the use is %v", used)
	}
	if hosts, err := s.Hosts(0, catalogue.Domains{}, s.now); err != nil || !slices.Contains(idsOf(hosts.Nodes), 4) {
		t.Errorf("new ranges go to %v: %v", idsOf(hosts.Nodes), err)
	}
}
