package allocator

import (
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const (
	// growthDelay is how long a topic must have had writes before it gets more ranges.
	growthDelay = time.Minute
	// maxWritePause is the longest pause that does not restart growthDelay. Producers work in
	// bursts, and a new leader reports no load at first.
	maxWritePause = 20 * time.Second
)

// activity is the period in which a topic has had writes.
type activity struct{ since, last clock.Mono }

// Growth is a split that gives an active topic another range.
type Growth struct {
	Large
	Key []byte
}

// Growing returns one split for each active topic that has fewer ranges than a new topic would get
// (R10). It returns the same split until that is in the catalogue, so a topic splits one range at a
// time. The amount of load is irrelevant, because a batch of any size counts as one operation.
func (p *Pass) Growing() (list []Growth) {
	if p.SplitLoad == 0 {
		clear(p.activity)
		return nil
	}
	p.trackActivity()
	nodes := make(map[hostsPolicy]int)
	for _, id := range slices.Sorted(maps.Keys(p.activity)) {
		topic := p.Catalogue.Topic(id)
		a := p.activity[id]
		if topic == nil || a.last.Sub(a.since) < growthDelay || p.Catalogue.Deleting(catalogue.Deletion{Topic: id}) {
			continue
		}
		policy := hostsPolicy{topic.Replicas, topic.Domains}
		if _, known := nodes[policy]; !known {
			eligible, _, _ := p.eligible(topic.Replicas, topic.Domains, p.now) // An error leaves no nodes.
			nodes[policy] = len(eligible)
		}
		if !p.lacksRanges(topic, nodes[policy]) {
			continue
		}
		if g, ok := p.growth(topic); ok {
			list = append(list, g)
		}
	}
	return list
}

// hostsPolicy is the part of a topic's policy that selects its nodes.
type hostsPolicy struct {
	replicas int
	domains  catalogue.Domains
}

// trackActivity records the writes of the topics that may have too few ranges.
func (p *Pass) trackActivity() {
	maps.DeleteFunc(p.activity, func(_ base.TopicID, a activity) bool { return p.now.Sub(a.last) > maxWritePause })
	for d := range each(p.busy, p.steady, p.chains) {
		if d.leader.Load == 0 {
			continue
		}
		topic := p.Catalogue.Topic(d.Topic)
		if topic == nil || !p.lacksRanges(topic, p.stayingNodes) {
			continue
		}
		a, known := p.activity[d.Topic]
		if !known {
			a.since = p.now
		}
		if a.last != p.now {
			p.dirty[d.Range] = true // The scan of a large cluster takes longer than maxWritePause.
		}
		a.last = p.now
		p.activity[d.Topic] = a
	}
}

func (v *View) lacksRanges(topic *catalogue.Topic, nodes int) bool {
	t := v.owners[owner{topic: topic.ID}]
	return t != nil && t.ranges < initialRanges(topic, nodes)
}

// growth returns the split that halves the topic's range with the most partitions. It returns false
// if that range cannot split now.
func (p *Pass) growth(topic *catalogue.Topic) (Growth, bool) {
	var widest *base.RangeDescriptor
	var start base.Partition
	var width int
	for _, d := range p.Catalogue.Over(keys.PartitionSpan(topic.ID, 0, base.Partition(topic.Partitions))) {
		if first, n := partitionsOf(d); n > width {
			widest = d
			start = first
			width = n
		}
	}
	if width < 2 {
		return Growth{}, false
	}
	leader := p.visit(widest, p.now).leader
	changing := slices.ContainsFunc(widest.Replicas, func(r base.ReplicaDescriptor) bool { return !r.Role.Settled() })
	if changing || leader.SpanEpoch != widest.SpanEpoch || leader.Restoring {
		return Growth{}, false
	}
	if p.CheckMemoryToSplit(widest, ShareForNew) != nil {
		return Growth{}, false
	}
	middle := keys.Partition(base.PartitionID{Topic: topic.ID, Partition: start + base.Partition(width/2)})
	return Growth{Large{widest, leader.node, leader.Bytes}, middle}, true
}
