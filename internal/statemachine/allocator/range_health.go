package allocator

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Survey summarizes the health and size of many ranges for display to administrators.
type Survey struct {
	Ranges  uint32
	Touched uint32 // number of ranges with a replica on an unreachable node

	Leaderless      RangeSample // ranges without a leader on a live node
	UnderReplicated RangeSample // ranges with fewer replicas than their policy requires
	Replaced        RangeSample // ranges whose lost replicas are being replaced
	Lost            RangeSample // ranges that have permanently lost half of their replicas or more
	LostOn          []base.NodeID
	Waiting         RangeSample // chains with no reachable serving replica
	LostChains      RangeSample // chains whose serving replicas are all permanently lost
	Orphaned        RangeSample // chains that still have orphans: replicas that a recovery abandoned
	Unrepairable    RangeSample // ranges whose remaining replicas are all damaged

	Sums []Sum
	Next []byte // catalogue key at which the next page starts; nil on the last page
}

// RangeSample counts a set of ranges and lists the IDs of the first few.
type RangeSample struct {
	Count uint32
	First []base.RangeID
}

// maxSampleSize is the maximum number of IDs in a RangeSample.
const maxSampleSize = 5

func (s *RangeSample) add(o RangeSample) {
	s.Count += o.Count
	s.First = append(s.First, o.First[:min(len(o.First), maxSampleSize-len(s.First))]...)
}

func one(id base.RangeID) RangeSample { return RangeSample{1, []base.RangeID{id}} }

// Sum holds the totals for the ranges of one keyspace or topic.
type Sum struct {
	Keyspace base.KeyspaceID
	Topic    base.TopicID
	Ranges   uint32
	Bytes    uint64
	Old      uint64 // bytes of superseded MVCC versions
	Left     uint32 // number of ranges that still have to switch to their configured protocol
}

// Add merges the next page of a survey into s.
func (s *Survey) Add(o *Survey) {
	s.Ranges += o.Ranges
	s.Touched += o.Touched
	s.Leaderless.add(o.Leaderless)
	s.UnderReplicated.add(o.UnderReplicated)
	s.Replaced.add(o.Replaced)
	s.Lost.add(o.Lost)
	s.Waiting.add(o.Waiting)
	s.LostChains.add(o.LostChains)
	s.Orphaned.add(o.Orphaned)
	s.Unrepairable.add(o.Unrepairable)
	s.lostOn(o.LostOn...)
	for _, sum := range o.Sums {
		s.sum(sum)
	}
	s.Next = o.Next
}

func (s *Survey) lostOn(nodes ...base.NodeID) {
	s.LostOn = slices.Compact(slices.Sorted(slices.Values(append(s.LostOn, nodes...))))
}

// sum adds the totals in `more` to those of the same keyspace or topic in s.Sums. It checks only
// the last entry of s.Sums, because the survey visits the ranges of one keyspace or topic
// consecutively.
func (s *Survey) sum(more Sum) {
	if n := len(s.Sums); n > 0 && s.Sums[n-1].Keyspace == more.Keyspace && s.Sums[n-1].Topic == more.Topic {
		s.Sums[n-1].Ranges += more.Ranges
		s.Sums[n-1].Bytes += more.Bytes
		s.Sums[n-1].Old += more.Old
		s.Sums[n-1].Left += more.Left
		return
	}
	s.Sums = append(s.Sums, more)
}

// Of returns the totals of keyspace k or of topic t. One of the two IDs must be 0.
func (s *Survey) Of(k base.KeyspaceID, t base.TopicID) Sum {
	i := slices.IndexFunc(s.Sums, func(sum Sum) bool { return sum.Keyspace == k && sum.Topic == t })
	if i < 0 {
		return Sum{Keyspace: k, Topic: t}
	}
	return s.Sums[i]
}

// FindLost checks whether a range has lost replicas because their nodes lost their stores. If so,
// it adds the range to s.Replaced if the range still has a quorum, and to s.Lost otherwise. In a
// joint configuration, both the old and the new voters need a quorum.
func (s *Survey) FindLost(d *base.RangeDescriptor, instance func(base.NodeID) (base.InstanceID, bool)) {
	var some, half bool
	for _, votes := range [...]func(base.Role) bool{base.Role.IsOldVoter, base.Role.IsNewVoter} {
		var all, lost int
		for _, r := range d.Replicas {
			if !votes(r.Role) {
				continue
			}
			all++
			// A node gets a new instance ID when it loses its stores. r.Instance is the ID that the
			// node had when the replica was created. If it is 0, the replica was never created, so
			// it cannot have been lost.
			if now, known := instance(r.Node); known && now != r.Instance && r.Instance != 0 {
				lost++
				s.lostOn(r.Node)
			}
		}
		if lost > 0 {
			some = true
			half = half || 2*lost >= all
		}
	}
	if half {
		s.Lost.add(one(d.Range))
	} else if some {
		s.Replaced.add(one(d.Range))
	}
}

// maxRangesPerPage is the maximum number of ranges examined for one page of Survey or ChainStates.
// The limit ensures that a page takes only milliseconds to build.
const maxRangesPerPage = 8 << 10

// Survey summarizes the health and size of ranges. The span `of` selects the ranges by the keys of
// their catalogue records. Survey returns only the first page of the summary.
func (v *View) Survey(of base.Span, now clock.Mono) *Survey {
	s := &Survey{}
	target := catalogue.DefaultReplicas(v.Catalogue.Nodes.Len())
	for d := range v.Catalogue.Ranges.In(of) {
		if s.Ranges == maxRangesPerPage {
			s.Next = catalogue.RangeKey(d.Span)
			break
		}
		s.Ranges++
		leader := v.leaderReport(v.reports.of(d.Range), now)
		if v.Unrepairable(d) {
			s.Unrepairable.add(one(d.Range))
		} else if leader.node == 0 {
			s.Leaderless.add(one(d.Range))
		}
		if v.underReplicated(d, target) {
			s.UnderReplicated.add(one(d.Range))
		}
		if slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return !v.Alive(r.Node, now) }) {
			s.Touched++
		}
		s.FindLost(d, func(id base.NodeID) (base.InstanceID, bool) {
			return v.instance(id), v.Catalogue.Node(id) != nil
		})
		if d.Protocol == base.ProtocolChain {
			s.chain(v, d, now)
		}
		sum := Sum{Keyspace: d.Keyspace, Topic: d.Topic, Ranges: 1, Bytes: leader.Bytes, Old: leader.Old}
		if v.Catalogue.Protocol(d) != d.Protocol {
			sum.Left = 1
		}
		s.sum(sum)
	}
	return s
}

// chain checks a range that uses chain replication. Depending on the range's problems, it adds the
// range to s.LostChains, s.Waiting or s.Orphaned.
func (s *Survey) chain(v *View, d *base.RangeDescriptor, now clock.Mono) {
	var returns, responds bool
	for _, r := range d.Replicas {
		if r.Role == base.RoleServing && v.mayReturn(r) {
			returns = true
			responds = responds || v.Alive(r.Node, now)
		}
	}
	if !returns {
		s.LostChains.add(one(d.Range))
	} else if !responds {
		s.Waiting.add(one(d.Range))
	}
	if d.Orphaned() {
		s.Orphaned.add(one(d.Range))
	}
}

// underReplicated reports whether a range has fewer voters than it should have. `normal` is the
// default replica count, which applies if neither the range nor its policy sets one.
func (v *View) underReplicated(d *base.RangeDescriptor, normal int) bool {
	return d.Voters() < cmp.Or(v.requestedReplicas(d), normal)
}
