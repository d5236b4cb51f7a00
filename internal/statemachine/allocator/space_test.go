package allocator

import (
	"cmp"
	"slices"
	"strings"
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
	// keepsReserves makes run fail as soon as a node is low on disk space.
	keepsReserves bool
	usable        map[base.NodeID]uint64    // GiB of the disks that have another size
	size          func(base.RangeID) uint64 // replaces the default sizes
}

func withDisks(t *testing.T, nodes, ranges int) *disks {
	s := &disks{simulated: simulate(t, nodes, ranges), foreign: make(map[base.NodeID]uint64)}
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
				if s.size != nil {
					r.Bytes = s.size(r.Range)
				}
				s.set(id, r)
			}
			total := (cmp.Or(s.usable[id], 100) + 1) * gib
			n.Capacity = Capacity{DiskTotal: total, DiskFree: total - min(total, s.foreign[id]*gib+n.bytes)}
			if s.keepsReserves && s.foreign[id]*gib+n.bytes > 100*gib {
				s.t.Fatalf("after %d s, new replicas have filled the disk of node %d", second, id)
			}
		}
		p := s.Pass(s.now)
		ended, _ := p.Ended()
		for _, m := range ended {
			s.Catalogue.Delete(base.PointSpan(catalogue.MoveKey(m.Range)))
		}
		for _, m := range append(p.Shed(), p.Gather()...) {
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

func TestFullDiskShedsEvenWithoutBalancing(t *testing.T) {
	s := withDisks(t, 4, 20)
	s.NoRebalance = true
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
	if used, late := s.run(); used[3] > 75 || used[3] < 72 || late > 0 {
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
	s := &disks{simulated: zoned(t, 12, 2, 1, 1), foreign: make(map[base.NodeID]uint64)}
	before, _ := s.run()
	s.foreign[4] = 95 - uint64(before[3])
	if used, _ := s.run(); used[3] != 95 {
		t.Errorf("the use is %v", used)
	}
	if hosts, err := s.Hosts(0, catalogue.Domains{}, s.now); err != nil || !slices.Contains(idsOf(hosts.Nodes), 4) {
		t.Errorf("new ranges go to %v: %v", idsOf(hosts.Nodes), err)
	}
}

// withFullDisks returns a cluster whose disks are all 93 % full, which leaves room for about a
// third of a node's replicas.
func withFullDisks(t *testing.T) *disks {
	s := withDisks(t, 4, 20)
	before, _ := s.run()
	for i, used := range before {
		s.foreign[base.NodeID(i+1)] = 93 - uint64(used)
	}
	s.run()
	return s
}

func TestDrainWaitsForRoomAndReportsHowMuchIsMissing(t *testing.T) {
	s := withFullDisks(t)
	if got := s.Pass(s.now).Shortage(); len(got.Ranges) > 0 {
		t.Fatalf("a complete cluster has the shortage %+v", got)
	}
	s.record(catalogue.DrainKey(4), catalogue.DrainTable.Encode(&catalogue.Drain{Node: 4}))
	s.keepsReserves = true
	_, late := s.run()
	shortage := s.Pass(s.now).Shortage()
	if late > 0 || len(shortage.Ranges) == 0 || !slices.Equal(shortage.Leaving, []base.NodeID{4}) {
		t.Fatalf("the planner still took %d steps, and reports %+v", late, shortage)
	}
	if left := len(s.held(4)); left != len(shortage.Ranges) {
		t.Errorf("node 4 keeps %d replicas, but %d lack room", left, len(shortage.Ranges))
	}

	for id, bytes := range shortage.Missing {
		s.foreign[id] -= uint64(bytes+gib-1) / gib
	}
	s.run()
	if got := s.Pass(s.now).Shortage(); len(got.Ranges) > 0 || len(s.held(4)) > 0 {
		t.Errorf("with the missing space, node 4 keeps %d replicas: %+v", len(s.held(4)), got)
	}
}

func TestMoveThatWouldFillADiskIsRejected(t *testing.T) {
	s := withFullDisks(t)
	for _, r := range s.held(1) {
		d := s.Catalogue.Range(r.Range)
		if _, has := d.ReplicaOn(4); has || r.Range == base.SystemRange {
			continue
		}
		move := catalogue.Move{Range: r.Range, From: 1, To: 4}
		if err := s.Pass(s.now).MayMove(move); err != nil {
			t.Fatal(err)
		}
		s.Nodes[4].Capacity.DiskFree = gib + r.Bytes
		if err := s.Pass(s.now).MayMove(move); err == nil || !strings.Contains(err.Error(), "520 MiB are missing") {
			t.Errorf("the move gets the error %v", err)
		}
		return
	}
	t.Fatal("node 4 has every range of node 1")
}

// Another program fills the disk before the learner has got its snapshot.
func TestLearnerLeavesADiskThatRefusesItsSnapshot(t *testing.T) {
	s := withDisks(t, 4, 4)
	s.run()
	s.record(catalogue.DrainKey(4), catalogue.DrainTable.Encode(&catalogue.Drain{Node: 4}))
	changes := s.Pass(s.now).Members()
	added := changes[slices.IndexFunc(changes, func(c Change) bool { return c.Range != base.SystemRange })]
	s.change(added)
	learner := added.Members[len(added.Members)-1]
	s.set(learner.Node, Replica{Range: added.Range, Replica: learner.Replica})
	s.Nodes[learner.Node].Capacity.DiskFree = gib / 2
	if !slices.ContainsFunc(s.Pass(s.now).Members(), func(c Change) bool {
		return c.Range == added.Range && strings.Contains(c.Reason, "has filled up")
	}) {
		t.Errorf("the learner stays on node %d", learner.Node)
	}
}

func TestManyEmptyRangesCauseNoShortage(t *testing.T) {
	s := withDisks(t, 4, 120)
	for _, n := range s.Nodes {
		n.Capacity = Capacity{DiskTotal: 200 << 20, DiskFree: 200 << 20}
	}
	s.record(catalogue.DrainKey(4), catalogue.DrainTable.Encode(&catalogue.Drain{Node: 4}))
	if got := s.Pass(s.now).Shortage(); len(got.Ranges) > 0 {
		t.Errorf("empty disks have the shortage %+v", got)
	}
}
