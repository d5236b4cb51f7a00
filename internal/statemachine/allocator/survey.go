package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Survey sums up the state of many ranges for users.
type Survey struct {
	Ranges  uint32
	Touched uint32 // ranges that have replicas on silent nodes

	Leaderless RangeSample // that no living node orders
	Below      RangeSample // that have fewer replicas than their policy wants
	Replaced   RangeSample // that get new replicas in place of lost ones
	Lost       RangeSample // that have lost half of their replicas or more, for good
	LostOn     []base.NodeID
	Waiting    RangeSample // chains of which no replica with all data answers
	Bereft     RangeSample // chains of which no replica with all data ever comes back
	Orphaned   RangeSample // chains of which nodes keep data that was given up

	Sums []Sum
	Next []byte // the record at which the next part of the survey begins; nil: this was the last one
}

// RangeSample are ranges of which a survey names only the first few.
type RangeSample struct {
	Count uint32
	First []base.RangeID
}

// maxSampleSize is how many ranges Some names.
const maxSampleSize = 5

func (s *RangeSample) add(o RangeSample) {
	s.Count += o.Count
	s.First = append(s.First, o.First[:min(len(o.First), maxSampleSize-len(s.First))]...)
}

func one(id base.RangeID) RangeSample { return RangeSample{1, []base.RangeID{id}} }

// Sum sums up the ranges of a keyspace or topic.
type Sum struct {
	Keyspace base.KeyspaceID
	Topic    base.TopicID
	Ranges   uint32
	Bytes    uint64
	Old      uint64 // bytes of versions that newer ones have replaced
	Left     uint32 // ranges that should have another protocol, and have not got it yet
}

// Add adds the next part of a survey.
func (s *Survey) Add(o *Survey) {
	s.Ranges += o.Ranges
	s.Touched += o.Touched
	s.Leaderless.add(o.Leaderless)
	s.Below.add(o.Below)
	s.Replaced.add(o.Replaced)
	s.Lost.add(o.Lost)
	s.Waiting.add(o.Waiting)
	s.Bereft.add(o.Bereft)
	s.Orphaned.add(o.Orphaned)
	s.lostOn(o.LostOn...)
	for _, sum := range o.Sums {
		s.sum(sum)
	}
	s.Next = o.Next
}

func (s *Survey) lostOn(nodes ...base.NodeID) {
	s.LostOn = slices.Compact(slices.Sorted(slices.Values(append(s.LostOn, nodes...))))
}

// sum adds to the sum of an owner. The ranges of an owner follow each other.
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

// Of returns the sum of a keyspace or topic; the other id is 0.
func (s *Survey) Of(k base.KeyspaceID, t base.TopicID) Sum {
	i := slices.IndexFunc(s.Sums, func(sum Sum) bool { return sum.Keyspace == k && sum.Topic == t })
	if i < 0 {
		return Sum{Keyspace: k, Topic: t}
	}
	return s.Sums[i]
}

// FindLost looks for replicas of a range that were lost with the stores of their nodes. A range
// that has a majority of the others gets new ones. Any other range is lost. While voters change,
// both the old and the new ones need a majority.
func (s *Survey) FindLost(d *base.RangeDescriptor, instance func(base.NodeID) (base.InstanceID, bool)) {
	some, half := false, false
	for _, votes := range [...]func(base.Role) bool{base.Role.Stood, base.Role.Stays} {
		all, lost := 0, 0
		for _, r := range d.Replicas {
			if !votes(r.Role) {
				continue
			}
			all++
			if now, known := instance(r.Node); known && now != r.Instance && r.Instance != 0 { // 0: it never began
				lost++
				s.lostOn(r.Node)
			}
		}
		some, half = some || lost > 0, half || lost > 0 && 2*lost >= all
	}
	if half {
		s.Lost.add(one(d.Range))
	} else if some {
		s.Replaced.add(one(d.Range))
	}
}

// maxRangesPerPage is how many ranges a part of a survey sees, so that it takes only milliseconds.
const maxRangesPerPage = 8 << 10

// Survey returns the first part of a survey of the ranges whose records are in a span.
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
		if leader.node == 0 {
			s.Leaderless.add(one(d.Range))
		}
		if v.underReplicated(d, target) {
			s.Below.add(one(d.Range))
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

// chain adds what ails a chain.
func (s *Survey) chain(v *View, d *base.RangeDescriptor, now clock.Mono) {
	returns, responds := false, false
	for _, r := range d.Replicas {
		if r.Role == base.RoleServing && v.Catalogue.Node(r.Node) != nil && !v.Lost(r) {
			returns, responds = true, responds || v.Alive(r.Node, now)
		}
	}
	if !returns {
		s.Bereft.add(one(d.Range))
	} else if !responds {
		s.Waiting.add(one(d.Range))
	}
	if d.Orphaned() {
		s.Orphaned.add(one(d.Range))
	}
}

// underReplicated says whether fewer replicas of a range vote than its policy wants, or else the default.
func (v *View) underReplicated(d *base.RangeDescriptor, normal int) bool {
	if d.Target > 0 {
		normal = int(d.Target)
	} else if t := v.Catalogue.Topic(d.Topic); t != nil && t.Replicas > 0 {
		normal = t.Replicas
	} else if k := v.Catalogue.Keyspace(d.Keyspace); k != nil && k.Replicas > 0 {
		normal = k.Replicas
	}
	return d.Voters() < normal
}
