package allocator

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// joinAt adds a node that says where it is.
func (s *simulated) joinAt(at base.Locality) base.NodeID {
	id := s.next
	s.join()
	n := *s.Catalogue.Nodes.Get(catalogue.NodeKey(id))
	n.Locality = at
	s.node(s.t, n)
	return id
}

// zoned returns a cluster with so many nodes in each of the zones a, b, c and so on, and a topic of
// so many ranges that begin on the first node.
func zoned(t *testing.T, ranges int, zones ...int) *simulated {
	s := simulate(t, 0, 0)
	for i, n := range zones {
		for range n {
			s.joinAt(zone(i))
		}
	}
	s.policy(catalogue.Topic{})
	for i := range base.RangeID(ranges) {
		d := catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
			[]base.NodeID{1})
		s.hold(t, d)
		s.set(1, Replica{Range: d.Range, Replica: 1, IsLeader: true, Term: 1, ConfigEpoch: 1, SpanEpoch: 1})
	}
	return s
}

func zone(i int) base.Locality { return base.Locality(fmt.Sprintf("region=eu,zone=%c", 'a'+i)) }

// policy writes the policy of the topic.
func (s *simulated) policy(x catalogue.Topic) {
	x.ID, x.Name, x.Partitions = 7, "t", 4096
	if err := s.Catalogue.Put(catalogue.TopicKey(x.Name), catalogue.TopicTable.Encode(&x)); err != nil {
		s.t.Fatal(err)
	}
}

// localities returns where the replicas of a range are, in order.
func (s *simulated) localities(d *base.RangeDescriptor) (list []string) {
	for _, r := range d.Replicas {
		list = append(list, string(s.Catalogue.Nodes.Get(catalogue.NodeKey(r.Node)).Locality))
	}
	slices.Sort(list)
	return list
}

// rest waits until the planner has nothing to do. On the way, no range leaves a domain that it was
// in as its policy wants, and none whose nodes live gets nodes that are nearer to each other.
func (s *simulated) rest(what string) {
	s.t.Helper()
	for quiet, rounds := 0, 0; quiet < 30; quiet++ {
		before := s.state()
		if s.second() > 0 {
			quiet = 0
		}
		for id, now := range s.state() {
			was := before[id]
			if was.held && !now.held {
				s.t.Fatalf("%s: range %d left its domain: %+v, then %+v", what, id, was, now)
			}
			if was.voters == now.voters && was.held && was.well && now.near > was.near {
				s.t.Fatalf("%s: the nodes of range %d have come nearer: %+v, then %+v", what, id, was, now)
			}
		}
		if rounds++; rounds > 3000 {
			s.t.Fatalf("%s: the planner never ends", what)
		}
	}
}

// placed says where a range is.
type placed struct {
	held   bool // all replicas are where the policy wants them
	well   bool // all nodes live, and none is drained
	voters int
	near   int64
}

func (s *simulated) state() map[base.RangeID]placed {
	all := make(map[base.RangeID]placed)
	for _, d := range s.Catalogue.Ranges.All() {
		x := placed{held: true, well: true}
		var hosts []*host
		for _, r := range d.Replicas {
			n := s.Catalogue.Nodes.Get(catalogue.NodeKey(r.Node))
			x.held = x.held && n.Locality.In(s.domains(d).In)
			x.well = x.well && s.Alive(r.Node, s.now) && !s.drained(r.Node)
			if r.Role == base.RoleVoter {
				hosts = append(hosts, &host{at: n.Locality})
			}
		}
		x.voters, x.near = len(hosts), nearness(hosts)
		all[d.Range] = x
	}
	return all
}

// each checks where the replicas of every range are.
func (s *simulated) each(what string, want ...string) {
	s.t.Helper()
	for _, d := range s.Catalogue.Ranges.All() {
		if got := strings.Join(s.localities(d), " "); !slices.Contains(want,
			strings.ReplaceAll(got, "region=eu,zone=", "")) {
			s.t.Errorf("%s: range %d is in %s, want %q", what, d.Range, got, want)
			return
		}
	}
}

// A zone is lost and comes back, and nodes join. Whenever there are three zones, each range is in
// all of them.
func TestZones(t *testing.T) {
	s := zoned(t, 90, 3, 3, 3)
	s.steady("the start")
	s.each("the start", "a b c")
	for _, id := range []base.NodeID{1, 2, 3} {
		s.down[id] = true
	}
	s.rest("a zone is lost")
	s.each("a zone is lost", "b b c", "b c c")
	clear(s.down)
	s.rest("it is back")
	s.steady("it is back")
	s.each("it is back", "a b c")
	for i := range 30 {
		s.joinAt(zone(i % 3))
	}
	s.steady("thirty nodes joined")
	s.each("thirty nodes joined", "a b c")
	for range 10 {
		s.joinAt(zone(3))
	}
	s.rest("a fourth zone joined")
	s.each("a fourth zone joined", "a b c", "a b d", "a c d", "b c d")
}

// With two zones, one of them holds a range's quorum. The range recovers from the loss of the other
// zone, but must wait if it loses that one.
func TestTwoZones(t *testing.T) {
	s := zoned(t, 40, 3, 3)
	s.steady("the start")
	s.each("the start", "a a b", "a b b")
	for _, id := range []base.NodeID{1, 2, 3} {
		s.down[id] = true
	}
	s.rest("a zone is lost")
	s.each("a zone is lost", "a a b", "b b b")
	clear(s.down)
	s.rest("it is back")
	s.steady("it is back")
	s.each("it is back", "a a b", "a b b")
}

// Regions count more than zones, and zones more than racks.
func TestOuterLabelsFirst(t *testing.T) {
	s := simulate(t, 0, 0)
	for _, region := range []string{"eu", "us"} {
		for _, zone := range []string{"1", "2", "3"} {
			for _, rack := range []string{"x", "y"} {
				s.joinAt(base.Locality("region=" + region + ",zone=" + region + zone + ",rack=" + rack))
			}
		}
	}
	s.policy(catalogue.Topic{Replicas: 5})
	for i := range base.RangeID(30) {
		s.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
			[]base.NodeID{1, 2, 3, 4, 5}))
		for n := range base.NodeID(5) {
			s.set(n+1, Replica{
				Range: 10 + i, Replica: base.ReplicaID(n + 1), IsLeader: n == 0, Term: 1, ConfigEpoch: 1, SpanEpoch: 1,
			})
		}
	}
	s.rest("the start")
	for _, d := range s.Catalogue.Ranges.All() {
		regions, zones := make(map[string]int), make(map[string]int)
		for _, at := range s.localities(d) {
			labels := base.Locality(at).Labels()
			regions[labels[0]]++
			zones[labels[1]]++
		}
		if len(regions) != 2 || max(regions["region=eu"], regions["region=us"]) != 3 || len(zones) != 5 {
			t.Fatalf("range %d is in %q", d.Range, s.localities(d))
		}
	}
}

// In a cluster of any shape, successive moves spread the replicas of every range as far apart as
// possible.
func TestReplicasReachMaximumDiversity(t *testing.T) {
	for seed := range uint64(40) {
		rng := rand.New(rand.NewPCG(seed, 3))
		s := simulate(t, 0, 0)
		for region := range 1 + rng.IntN(3) {
			for zone := range 1 + rng.IntN(3) {
				for range 1 + rng.IntN(3) {
					s.joinAt(base.Locality(fmt.Sprintf("region=%d,zone=%d,rack=%d", region, zone, rng.IntN(2))))
				}
			}
		}
		replicas := min([]int{1, 2, 3, 4, 5}[rng.IntN(5)], int(s.next)-1)
		s.policy(catalogue.Topic{Replicas: replicas})
		for i := range base.RangeID(12) {
			s.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
				[]base.NodeID{1}))
			s.set(1, Replica{Range: 10 + i, Replica: 1, IsLeader: true, Term: 1, ConfigEpoch: 1, SpanEpoch: 1})
		}
		s.rest("the start")
		for range 3 {
			s.joinAt(base.Locality(fmt.Sprintf("region=%d,zone=%d,rack=%d", rng.IntN(4), rng.IntN(4), rng.IntN(2))))
		}
		s.rest("three nodes joined")
		if seed%4 == 0 { // then nobody knows what is best, but the planner still ends
			s.joinAt("")
			s.joinAt("region=0")
			s.rest("nodes that say little joined")
			continue
		}
		best := s.Pass(s.now).bestNearness(replicaShape{replicas, ""})
		for id, is := range s.state() {
			if is.near != best || is.voters != replicas {
				t.Errorf("seed %d: %d replicas of range %d are in %q: near %d, and could be %d",
					seed, replicas, id, s.localities(s.Catalogue.Range(id)), is.near, best)
				break
			}
		}
	}
}

// Replicas satisfy the placement constraint while nodes die, join and are drained, and move when
// the constraint changes.
func TestPlacementConstraintHolds(t *testing.T) {
	tier.ReplayOnFailure(t)
	for seed := range uint64(tier.Size(t, 1, 4)) {
		rng := rand.New(rand.NewPCG(seed, 2))
		s := zoned(t, 30, 4, 4, 2)
		s.rest("the start")
		for i, in := range []string{"zone=a", "zone=b", "", "zone=a", "region=eu"} {
			if _, err := s.Hosts(3, catalogue.Domains{In: in}, s.now); err != nil {
				t.Fatal(err)
			}
			s.policy(catalogue.Topic{Replicas: 3, Domains: catalogue.Domains{In: in, LeadersIn: in}})
			s.rest(fmt.Sprint("policy ", in))
			for _, d := range s.Catalogue.Ranges.All() {
				if led := s.Catalogue.Nodes.Get(catalogue.NodeKey(s.Leader(d.Range,
					s.now))); !s.state()[d.Range].held || !led.Locality.In(in) || len(d.Replicas) != 3 {
					t.Fatalf("seed %d, policy %d, %q: range %d is in %q and led in %s",
						seed, i, in, d.Range, s.localities(d), led.Locality)
				}
			}
			down := 1 + base.NodeID(rng.IntN(int(s.next)-1))
			s.down[down] = true
			if drain := (catalogue.Drain{Node: 1 + base.NodeID(rng.IntN(int(s.next)-1))}); s.MayDrain(drain,
				s.now) == nil {
				s.order(t, drain)
				s.rest("a drain")
				s.Catalogue.Delete(base.PointSpan(catalogue.DrainKey(drain.Node)))
			}
			s.joinAt(zone(rng.IntN(3)))
			s.rest("a node is down")
			clear(s.down)
			s.rest("it is back")
		}
	}
}

// Leaders stay in the preferred domain, and are balanced within it.
func TestLeadersPreferDomains(t *testing.T) {
	s := zoned(t, 60, 2, 2, 2)
	s.policy(catalogue.Topic{Domains: catalogue.Domains{LeadersIn: "zone=b"}})
	s.rest("the start")
	if status := s.Status(s.now); status[3].Leaders+status[4].Leaders != 60 || status[3].Leaders < 28 ||
		status[4].Leaders < 28 {
		t.Errorf("zone b leads %d and %d ranges of 60", status[3].Leaders, status[4].Leaders)
	}
	s.down[3], s.down[4] = true, true
	s.rest("the zone is lost")
	for _, d := range s.Catalogue.Ranges.All() {
		if s.Leader(d.Range, s.now) == 0 {
			t.Errorf("range %d has no leader", d.Range)
		}
	}
}

// An unsatisfiable policy is rejected with an error that states how many nodes are missing in which
// locality.
func TestUnsatisfiableDomainsAreRejected(t *testing.T) {
	s := zoned(t, 9, 3, 2, 1)
	s.rest("the start")
	hosts := func(replicas int, in, leaders string) error {
		_, err := s.Hosts(replicas, catalogue.Domains{In: in, LeadersIn: leaders}, s.now)
		return err
	}
	s.policy(catalogue.Topic{Replicas: 3, Domains: catalogue.Domains{In: "zone=a"}})
	s.rest("a policy")
	for want, err := range map[string]error{
		"cannot place 3 replicas in zone=b: that locality needs 1 more live nodes": hosts(3, "zone=b", ""),
		"cannot place 3 replicas in zone=c: that locality needs 2 more live nodes": hosts(0, "zone=c", ""),
		"cannot place 5 replicas in zone=x: that locality needs 5 more live nodes": hosts(5, "zone=x", ""),
		"cannot place leaders in zone=b: no live node in that locality":            hosts(3, "zone=a", "zone=b"),

		"needs 1 more live nodes in zone=a": s.MayDrain(catalogue.Drain{Node: 1}, s.now),
		"node 6 is not in zone=a, where the replicas of range": s.Pass(s.now).
			MayMove(catalogue.Move{Range: 10, From: 1, To: 6}),
	} {
		if fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), want) || fault.As(err).Remedy == "" {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	for _, err := range []error{
		hosts(3, "zone=a", ""), hosts(3, "region=eu", "zone=c"), hosts(1, "zone=c", "zone=c"),
		s.MayDrain(catalogue.Drain{Node: 6}, s.now),
	} {
		if err != nil {
			t.Error(err)
		}
	}
}

// New ranges are far apart from the start, and share the nodes evenly.
func TestNewRangesAreApart(t *testing.T) {
	s := zoned(t, 0, 3, 3, 3)
	h, err := s.Hosts(0, catalogue.Domains{}, s.now)
	if err != nil {
		t.Fatal(err)
	}
	on := make(map[base.NodeID]int)
	c := catalogue.Counters{Range: 10}
	for _, d := range h.Ranges(&catalogue.Topic{ID: 8, Partitions: 9}, &c) {
		for _, r := range d.Replicas {
			on[r.Node]++
		}
		if got := s.localities(&d); !slices.Equal(got, []string{string(zone(0)), string(zone(1)), string(zone(2))}) {
			t.Errorf("range %d is in %q", d.Range, got)
		}
	}
	for id, n := range on {
		if n != 3 {
			t.Errorf("node %d has %d of 27 replicas", id, n)
		}
	}
}

// These cases are known from the allocators of other systems.
func TestRebalancingEdgeCases(t *testing.T) {
	t.Run("cockroach#108420: one replica that must stay in a domain moves for ever", func(t *testing.T) {
		s := zoned(t, 20, 1, 1, 1)
		s.policy(catalogue.Topic{Replicas: 1, Domains: catalogue.Domains{In: "zone=a"}})
		s.rest("the start")
		s.each("the start", "a")
		if s.steps != 0 {
			t.Errorf("%d steps, although all is where it should be", s.steps)
		}
	})
	t.Run("cockroach#43749: few replicas on each node move for ever", func(t *testing.T) {
		for ranges := range 12 {
			zoned(t, ranges+1, 2, 2, 1).rest("few ranges")
		}
	})
	t.Run("pd#6559: the only free node has a learner, which does not take the place of a lost voter",
		func(t *testing.T) {
			s := learners(t, 4, 4)
			s.down[2] = true
			s.rest("a node is lost")
			if got := nodesOf(s.Catalogue.Range(10)); !slices.Equal(got, []base.NodeID{1, 3, 4}) {
				t.Errorf("the range is on %v", got)
			}
		})
	t.Run("pd#6573: learners that nobody needs stay", func(t *testing.T) {
		s := learners(t, 6, 4, 5, 6)
		s.rest("three learners too many")
		if got := nodesOf(s.Catalogue.Range(10)); len(got) != 3 || got[2] > 6 {
			t.Errorf("the range is on %v", got)
		}
	})
}

// learners returns a cluster with one range, which has voters on the first three nodes and learners
// on others.
func learners(t *testing.T, nodes int, on ...base.NodeID) *simulated {
	s := simulate(t, nodes, 0)
	d := catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3})
	for _, id := range on {
		d.Replicas = append(d.Replicas,
			base.ReplicaDescriptor{Node: id, Replica: d.NextReplica, Role: base.RoleLearner})
		d.NextReplica++
	}
	s.hold(t, d)
	for _, r := range d.Replicas {
		s.set(r.Node, Replica{
			Range: 10, Replica: r.Replica, IsLeader: r.Node == 1, Term: 1, ConfigEpoch: 1, SpanEpoch: 1,
		})
	}
	return s
}
