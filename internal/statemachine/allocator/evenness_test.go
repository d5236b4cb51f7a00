package allocator

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func (s *disks) counts() (list []int) {
	for _, id := range s.alive(s.now) {
		list = append(list, s.tallies[id].replicas)
	}
	return list
}

// Equal counts fill the small disks to 72 %, and the large ones to 18 %. The second run outlasts
// refillDelay, so only the bounds keep the balancer by count from moving the replicas back.
func TestSmallDisksShedAndTheBalancerByCountDoesNotUndoIt(t *testing.T) {
	s := withDisks(t, 5, 40)
	s.usable = map[base.NodeID]uint64{4: 400, 5: 400}
	s.size = func(base.RangeID) uint64 { return 3 * gib }
	used, _ := s.run()
	steps := s.steps
	s.run()
	if slices.Max(used) > 45 || s.steps != steps {
		t.Errorf("the use is %v, and the planner took %d more steps", used, s.steps-steps)
	}
	if counts := s.counts(); counts[3] < 2*counts[0] {
		t.Errorf("the counts are %v", counts)
	}
}

func TestDiskShedsOnlyFarAboveTheMeanOrAtTheAlert(t *testing.T) {
	for name, x := range map[string]struct {
		first, others uint64 // GiB that are usable; the replicas take 45 GiB of each disk
		foreign       uint64
		most          uint32 // of the first disk afterwards; 0 if nothing may move
	}{
		"less than half full":      {first: 95, others: 1000},
		"near the mean":            {first: 70, others: 85},
		"far above the mean":       {first: 65, others: 100, most: 54},
		"full of foreign files":    {first: 1000, others: 1000, foreign: 700},
		"at the alert":             {first: 55, others: 69, most: 75},
		"foreign files, and alert": {first: 200, others: 200, foreign: 120, most: 75},
	} {
		t.Run(name, func(t *testing.T) {
			s := withDisks(t, 4, 20)
			s.usable = map[base.NodeID]uint64{1: x.first, 2: x.others, 3: x.others, 4: x.others}
			s.foreign[1] = x.foreign
			s.size = func(base.RangeID) uint64 { return 3 * gib }
			steps := s.steps
			used, late := s.run()
			if moved := s.steps > steps; moved != (x.most > 0) || (moved && used[0] > x.most) || late > 0 {
				t.Errorf("the use is %v after %d steps, of which %d were late", used, s.steps-steps, late)
			}
		})
	}
}

func TestImmovablePartitionDrivesNoSmallReplicaAway(t *testing.T) {
	s := withDisks(t, 4, 20)
	large := s.held(1)[0].Range
	s.size = func(id base.RangeID) uint64 {
		if id == large {
			return 70 * gib
		}
		return 10 << 20
	}
	s.usable = map[base.NodeID]uint64{2: 1000, 3: 1000, 4: 1000}
	for _, id := range s.alive(s.now) {
		if _, member := s.Catalogue.Range(large).ReplicaOn(id); !member {
			s.usable[id] = 50
		}
	}
	steps := s.steps
	if used, _ := s.run(); used[0] != 70 || s.steps != steps {
		t.Errorf("the use is %v after %d steps", used, s.steps-steps)
	}
}

func TestNewRangesAvoidADiskFarAboveTheMean(t *testing.T) {
	s := withDisks(t, 4, 20)
	s.usable = map[base.NodeID]uint64{1: 93, 2: 1000, 3: 1000, 4: 1000}
	s.size = func(base.RangeID) uint64 { return 3 * gib }
	s.run()
	if hosts, err := s.Hosts(0, catalogue.Domains{}, s.now); err != nil || slices.Contains(idsOf(hosts.Nodes), 1) {
		t.Errorf("new ranges go to %v: %v", idsOf(hosts.Nodes), err)
	}
}

func TestSmallDiskHidesNoMoveBetweenLargeOnes(t *testing.T) {
	s := withDisks(t, 4, 20)
	s.usable = map[base.NodeID]uint64{1: 10, 2: 1000, 3: 1000, 4: 1000, 5: 1000}
	s.size = func(base.RangeID) uint64 { return 2 * gib }
	s.run()
	s.join()
	s.run()
	if counts := s.counts(); slices.Max(counts[1:])-slices.Min(counts[1:]) > 1 {
		t.Errorf("the counts are %v", counts)
	}
}

func TestMovesBySizeAndByCountComeToAnEnd(t *testing.T) {
	for seed := range uint64(tier.Size(t, 4, 200)) {
		rng := rand.New(rand.NewPCG(seed, 0))
		nodes := 4 + rng.IntN(4)
		s := withDisks(t, nodes, 4*nodes)
		s.usable = make(map[base.NodeID]uint64)
		for _, id := range s.alive(s.now) {
			s.usable[id] = 60 << rng.IntN(3)
			s.foreign[id] = rng.Uint64N(15)
		}
		sizes := make(map[base.RangeID]uint64)
		for _, d := range s.Catalogue.Ranges.All() {
			sizes[d.Range] = gib / 2 << rng.IntN(5)
		}
		s.size = func(id base.RangeID) uint64 { return sizes[id] }
		s.run()
		s.now = s.now.Add(refillDelay)
		for _, n := range s.Nodes {
			n.LastHeard = s.now
		}
		if used, late := s.run(); late > 0 {
			t.Errorf("seed %d: the use is %v, and the planner still took %d steps", seed, used, late)
		}
	}
}
