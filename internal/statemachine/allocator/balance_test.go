package allocator

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// start records a range, and reports its replicas.
func (s *simulated) start(d base.RangeDescriptor, leader base.NodeID) {
	s.hold(s.t, d)
	chain := d.Protocol == base.ProtocolChain
	for _, r := range d.Replicas {
		s.set(r.Node, Replica{
			Range: d.Range, Replica: r.Replica, IsLeader: r.Node == leader, Term: 1, ConfigEpoch: d.ConfigEpoch,
			SpanEpoch: d.SpanEpoch, Active: chain, Effective: chain,
		})
	}
}

// create creates a topic as the placement service does.
func (s *simulated) create(topic catalogue.Topic) base.TopicID {
	topic.ID = base.TopicID(s.Catalogue.Topics.Len() + 1)
	topic.Name = fmt.Sprint("topic", topic.ID)
	hosts, err := s.Hosts(topic.Replicas, topic.Domains, s.now)
	if err != nil {
		s.t.Fatal(err)
	}
	s.record(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic))
	for _, d := range Replicating(topic.Protocol, hosts.Ranges(&topic, &catalogue.Counters{Range: s.unusedRange()})) {
		s.start(d, d.Replicas[0].Node)
	}
	return topic.ID
}

func (s *simulated) unusedRange() base.RangeID { return base.RangeID(10 + s.Catalogue.Ranges.Len()) }

// split makes each partition the start of a range. Both halves keep their nodes and their leader.
func (s *simulated) split(topic base.TopicID, partitions ...base.Partition) {
	for _, n := range partitions {
		key := keys.Partition(base.PartitionID{Topic: topic, Partition: n})
		left := *s.Catalogue.Over(base.PointSpan(key))[0]
		if slices.Equal(left.Span.Start, key) {
			continue
		}
		right := left
		right.Range = s.unusedRange()
		s.Catalogue.Delete(base.PointSpan(catalogue.RangeKey(left.Span)))
		left.Span.End, right.Span.Start = key, key
		s.hold(s.t, left)
		s.start(right, s.Leader(left.Range, s.now))
	}
}

func (s *simulated) rangesOf(topic base.TopicID) []*base.RangeDescriptor {
	return s.Catalogue.Over(keys.PartitionSpan(topic, 0, catalogue.MaxPartitions))
}

// count returns a topic's replicas and leaders on nodes 1, 2 and so on, without using the tallies.
func (s *simulated) count(topic base.TopicID) (replicas, leaders []int) {
	replicas, leaders = make([]int, s.next), make([]int, s.next)
	for _, d := range s.rangesOf(topic) {
		leaders[s.Leader(d.Range, s.now)]++
		for _, r := range d.Replicas {
			replicas[r.Node]++
		}
	}
	return replicas[1:], leaders[1:]
}

// serve lets a second pass, in which the leader of each range has the given load.
func (s *simulated) serve(loads map[base.RangeID]uint64) (steps int) {
	for id, load := range loads {
		for _, r := range s.Catalogue.Range(id).Replicas {
			report := s.replica(r.Node, id)
			report.Load = 0
			if report.IsLeader {
				report.Load = load
			}
			s.set(r.Node, report)
		}
	}
	return s.second()
}

// restUnder waits until nothing has moved for longer than any timer, under a constant load.
func (s *simulated) restUnder(loads map[base.RangeID]uint64) {
	s.t.Helper()
	began, moved := s.now, s.now
	for s.now.Sub(moved) < 2*overloadDelay+transferInterval {
		if s.serve(loads) > 0 {
			moved = s.now
		}
		if s.now.Sub(began) > 50*overloadDelay {
			s.t.Fatal("balancing does not come to rest")
		}
	}
}

// checkEven tries every single move of a replica or leader, and fails if one would even out a topic
// without harm to its zones. The topics must be so small that their slack is 1.
func (s *simulated) checkEven(after string) {
	s.t.Helper()
	p := s.Pass(s.now)
	for _, topic := range s.Catalogue.Topics.All() {
		replicas, leaders := s.count(topic.ID)
		for _, d := range s.rangesOf(topic.ID) {
			voters, leader := p.voters(d), p.hosts[s.Leader(d.Range, s.now)]
			for _, h := range voters {
				preferred := h.at.In(topic.LeadersIn) || !leader.at.In(topic.LeadersIn)
				if preferred && h.mayLead && leaders[leader.id-1] > leaders[h.id-1]+1 {
					s.t.Fatalf("after %s, topic %d has the leaders %v", after, topic.ID, leaders)
				}
				for _, to := range p.spares {
					if replicas[h.id-1] > replicas[to.id-1]+1 && p.mayReplace(d, voters, h, to) {
						s.t.Fatalf("after %s, topic %d has the replicas %v", after, topic.ID, replicas)
					}
				}
			}
		}
	}
}

// doubled returns a cluster that has just grown from three nodes to six. Its youngest topic has six
// ranges.
func doubled(t *testing.T, quietTopics int) (*simulated, base.TopicID) {
	s := simulate(t, 3, 0)
	for range quietTopics {
		s.create(catalogue.Topic{Partitions: 8})
	}
	topic := s.create(catalogue.Topic{Partitions: 12})
	s.split(topic, 2, 6, 10)
	for range 3 {
		s.join()
	}
	return s, topic
}

func TestNewNodesGetTheirShareOfEachTopic(t *testing.T) {
	s, topic := doubled(t, 10)
	s.steady("the join")
	s.checkEven("the join")
	if replicas, _ := s.count(topic); !slices.Equal(replicas, []int{3, 3, 3, 3, 3, 3}) {
		t.Errorf("the replicas are %v", replicas)
	}
}

// Odd seeds have three zones, and topics that prefer one for their leaders.
func TestBalancingComesToRestWithEvenTopics(t *testing.T) {
	for seed := range uint64(tier.Size(t, 8, 200)) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 1))
			zones := 1 + 2*int(seed%2)
			s := simulate(t, 0, 0)
			s.SplitLoad = 1000
			s.Arrivals = 1 + rng.IntN(4)
			for i := range 3 {
				s.joinAt(zone(i % zones))
			}
			for range 1 + rng.IntN(6) {
				s.create(catalogue.Topic{Partitions: 24})
			}
			for range 12 {
				change := s.changeAtRandom(rng, zones)
				loads := make(map[base.RangeID]uint64)
				for _, d := range s.Catalogue.Ranges.All() {
					loads[d.Range] = uint64(rng.IntN(5) / 4 * rng.IntN(3000))
				}
				s.restUnder(loads)
				s.checkEven(change)
			}
		})
	}
}

// changeAtRandom changes the nodes or the ranges, and names the change. The first three nodes stay.
func (s *simulated) changeAtRandom(rng *rand.Rand, zones int) string {
	node := 1 + base.NodeID(rng.IntN(int(s.next)-1))
	switch choice := rng.IntN(6); {
	case choice == 0:
		topic := catalogue.Topic{Partitions: 1 + rng.Uint32N(24)}
		topic.LeadersIn = []string{"", "zone=a"}[rng.IntN(2)]
		s.create(topic)
		return "a creation"
	case choice <= 2:
		topic := s.Catalogue.Topic(base.TopicID(1 + rng.IntN(s.Catalogue.Topics.Len())))
		for range 8 {
			s.split(topic.ID, base.Partition(rng.Uint32N(topic.Partitions)))
		}
		return "splits"
	case choice == 3 && node > 3:
		s.order(s.t, catalogue.Drain{Node: node})
		return "a drain"
	case choice == 4 && node > 3:
		s.down[node] = true
		return "a repair"
	}
	for range 1 + rng.IntN(2) {
		s.joinAt(zone(rng.IntN(zones)))
	}
	return "a join"
}

func TestNewTopicIsEvenBesideEmptyNodes(t *testing.T) {
	for _, protocol := range []base.Protocol{base.ProtocolRaft, base.ProtocolChain} {
		s, _ := doubled(t, 4)
		replicas, leaders := s.count(s.create(catalogue.Topic{Partitions: 12, Protocol: protocol}))
		if slices.Max(replicas) != 3 || slices.Max(leaders) != 1 {
			t.Errorf("%s: the replicas are %v, and the leaders %v", protocol, replicas, leaders)
		}
	}
}

func TestSpreadingYieldsToConstraintsAndFullDisks(t *testing.T) {
	s := simulate(t, 0, 0)
	for range 3 {
		s.joinAt(zone(0))
	}
	topic := s.create(catalogue.Topic{Partitions: 4, Domains: catalogue.Domains{In: "zone=a"}})
	s.split(topic, 3)
	s.joinAt(zone(1))
	s.Nodes[s.joinAt(zone(0))].Capacity.DiskFree = 1 << 37
	s.joinAt(zone(0))
	s.rest("the joins")
	if replicas, _ := s.count(topic); !slices.Equal(replicas, []int{3, 3, 3, 0, 0, 3}) {
		t.Errorf("the replicas are %v", replicas)
	}
}

// Node 1 leads the busy range of each of two topics. The quietest ranges belong to a third topic,
// and balancing would undo a swap with one of those.
func TestLeaderSwapKeepsTopicsEven(t *testing.T) {
	s := simulate(t, 3, 0)
	s.SplitLoad = 1000
	s.create(catalogue.Topic{Partitions: 3})
	loads := make(map[base.RangeID]uint64)
	for range 2 {
		for _, d := range s.rangesOf(s.create(catalogue.Topic{Partitions: 3})) {
			loads[d.Range] = 10
			if s.Leader(d.Range, s.now) == 1 {
				loads[d.Range] = 900
			}
		}
	}
	s.restUnder(loads)
	if s.steps != 2 || s.Nodes[1].load != 910 {
		t.Errorf("after %d transfers, node 1 has a load of %d", s.steps, s.Nodes[1].load)
	}
}

func TestOutgoingVoterCountsAsGone(t *testing.T) {
	s := simulate(t, 4, 0)
	for i, on := range [][]base.NodeID{{1, 2, 3, 4}, {1, 2, 3}} {
		d := catalogue.NewRange(s.unusedRange(), keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7, on)
		if i == 0 {
			d.Replicas = joint(&d, d.Replicas[3:], d.Replicas[:1])
		}
		s.start(d, 2)
	}
	if got := s.Pass(s.now).hosts[1].share(s.owners[owner{topic: 7}]).replicas; got != 1 {
		t.Errorf("node 1 counts as having %d replicas", got)
	}
}

// chainsOn creates a topic with one chain on each list of nodes.
func (s *simulated) chainsOn(members ...[]base.NodeID) base.TopicID {
	topic := catalogue.Topic{ID: 99, Name: "chains", Partitions: uint32(len(members)), Protocol: base.ProtocolChain}
	s.record(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic))
	for i, on := range members {
		span := keys.PartitionSpan(topic.ID, base.Partition(i), base.Partition(i+1))
		d := catalogue.NewRange(s.unusedRange(), span, 0, topic.ID, on)
		s.start(Replicating(base.ProtocolChain, []base.RangeDescriptor{d})[0], on[0])
	}
	return topic.ID
}

// stepChains runs a pass, and installs the chains' new records.
func (s *simulated) stepChains() {
	for _, step := range s.passAfter(time.Second).Chains() {
		if step.Record != nil {
			d := *s.Catalogue.Range(step.Range)
			d.Replicas, d.ConfigEpoch = step.Record.Members, step.Record.Epoch
			s.start(d, d.Replicas[0].Node)
		}
	}
}

// Node 1 has the most replicas, but none of this topic. It needs more of them than one pass adds.
func TestChainsGetReplacementsThatEvenOutTheirTopic(t *testing.T) {
	s := simulate(t, 4, 20)
	topic := s.chainsOn(slices.Repeat([][]base.NodeID{{2, 3}, {3, 4}, {4, 2}}, 4)...)
	states, _ := s.Pass(s.now).ChainStates(catalogue.RangesSpan())
	if last := states[11]; last.State != ChainRepairing {
		t.Errorf("a chain that only has to wait is %s: %s", last.State, last.Waits)
	}
	for range 10 {
		s.stepChains()
	}
	if replicas, _ := s.count(topic); !slices.Equal(replicas, []int{9, 9, 9, 9}) {
		t.Errorf("the replicas are %v", replicas)
	}
}

// Node 1 leads the most ranges, but none of this topic.
func TestChainsEvenOutTheirHeadsAndKeepTheirMembers(t *testing.T) {
	s := simulate(t, 4, 20)
	topic := s.chainsOn(slices.Repeat([][]base.NodeID{{3, 2, 1}}, 3)...)
	for _, d := range s.rangesOf(topic) {
		s.Pasts.Of(d.Range).followedWriter = 4 // That node has left the chain since.
	}
	for range 100 {
		s.stepChains()
	}
	replicas, heads := s.count(topic)
	if !slices.Equal(replicas, []int{3, 3, 3, 0}) || !slices.Equal(heads, []int{1, 1, 1, 0}) {
		t.Errorf("the replicas are %v, and the heads %v", replicas, heads)
	}
}

// Single transfers leave one node with two leaders in several of these clusters.
func TestEveryNodeLeadsOneRangeOfAGrownTopic(t *testing.T) {
	for quietTopics := range 12 {
		s := simulate(t, 0, 0)
		for i := range 3 {
			s.joinAt(zone(i))
		}
		for range quietTopics {
			s.create(catalogue.Topic{Partitions: 8})
		}
		topic := s.create(catalogue.Topic{Partitions: 24})
		for i := range 3 {
			s.joinAt(zone(i))
			s.second()
		}
		s.restUnder(nil)
		for _, partition := range []base.Partition{4, 12, 20} {
			s.split(topic, partition)
			s.second()
		}
		s.restUnder(nil)
		if _, leaders := s.count(topic); slices.Max(leaders) > 1 {
			t.Errorf("beside %d topics, the leaders are %v", quietTopics, leaders)
		}
	}
}

// The topic has grown to four ranges while a fourth node waited to replace another.
func TestNodeWithAnExtraLeaderGetsTheNarrowRanges(t *testing.T) {
	for replaced := base.NodeID(1); replaced <= 3; replaced++ {
		s := simulate(t, 3, 0)
		topic := s.create(catalogue.Topic{Partitions: 24})
		s.join()
		s.split(topic, 4)
		s.restUnder(nil)
		s.order(t, catalogue.Drain{Node: replaced})
		s.restUnder(nil)
		narrow := s.rangesOf(topic)[:2]
		if s.Leader(narrow[0].Range, s.now) != s.Leader(narrow[1].Range, s.now) {
			t.Errorf("without node %d, the shares are %v", replaced, s.owners[owner{topic: topic}].shares)
		}
		s.checkEven("the drain")
	}
}
