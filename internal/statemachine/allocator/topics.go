package allocator

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Hosts are the nodes that get the replicas of a new topic or keyspace, and the number of replicas
// of each range.
type Hosts struct {
	Nodes    []*catalogue.Node
	Replicas int
}

// Complete says whether all nodes have reported in this term, or had the time to. Before, nobody
// knows which nodes are alive.
func (v *View) Complete(now clock.Mono) bool {
	return len(v.alive(now)) >= v.Catalogue.Nodes.Len() || now.Sub(v.Since) > v.DeadAfter
}

// Hosts chooses the nodes for a topic or keyspace that asks for so many replicas, or for 0, the
// default, in some domains. The living nodes come first. If the default needs more, dead ones
// follow, which get their replicas when they come back (R6).
func (v *View) Hosts(replicas int, domains catalogue.Domains, now clock.Mono) (Hosts, error) {
	all := slices.DeleteFunc(v.Catalogue.Nodes.All(), func(d *catalogue.Node) bool {
		return v.drain(d.Node) != nil || d.Peer == ""
	})
	n := cmp.Or(replicas, catalogue.DefaultReplicas(len(all)))
	var alive, dead []*catalogue.Node
	for _, d := range all {
		if !d.Locality.In(domains.In) {
			continue
		}
		if v.Alive(d.Node, now) {
			alive = append(alive, d)
		} else {
			dead = append(dead, d)
		}
	}
	if err := checkDomains(domains, n, alive); err != nil {
		return Hosts{}, err
	}
	if replicas > len(alive) {
		return Hosts{}, fault.New(fault.Invalid, "%d replicas were asked for, and %d nodes are alive",
			replicas, len(alive)).
			WithRemedy("ask for at most %d, or bring nodes back", len(alive))
	}
	if len(alive) <= n/2 {
		return Hosts{}, fault.New(fault.Unavailable,
			"only %d of %d nodes are alive, not enough for a majority of %d replicas",
			len(alive), len(all), n).WithRemedy("bring nodes back")
	}
	alive = append(alive, dead[:min(len(dead), max(0, n-len(alive)))]...)
	nodes, _ := farthest(alive, len(alive)) // so that ranges that begin at different nodes share them evenly
	return Hosts{nodes, n}, nil
}

// Ranges cuts a new topic's partitions into min(partitions, nodes) ranges. It takes their ids from
// the counters.
func (h Hosts) Ranges(t *catalogue.Topic, c *catalogue.Counters) []base.RangeDescriptor {
	n := min(int(t.Partitions), len(h.Nodes))
	var ranges []base.RangeDescriptor
	for i := range n {
		from := base.Partition(int(t.Partitions) * i / n)
		to := base.Partition(int(t.Partitions) * (i + 1) / n)
		ranges = append(ranges, h.place(keys.PartitionSpan(t.ID, from, to), 0, t.ID, c))
	}
	return ranges
}

// KeyspaceRanges cuts a new keyspace at some keys, which are in order. It takes the ids of the
// ranges from the counters. The first one is the keyspace's id too.
func (h Hosts) KeyspaceRanges(cuts [][]byte, c *catalogue.Counters) []base.RangeDescriptor {
	id := base.KeyspaceID(c.Range)
	var ranges []base.RangeDescriptor
	for i, start := range append([][]byte{nil}, cuts...) {
		var end []byte // of the keyspace
		if i < len(cuts) {
			end = cuts[i]
		}
		ranges = append(ranges, h.place(keys.UserSpan(id, start, end), id, 0, c))
	}
	return ranges
}

// place gives a new range its nodes, far from each other. The preferred leaders of successive
// ranges are on different nodes.
func (h Hosts) place(span base.Span, ks base.KeyspaceID, t base.TopicID, c *catalogue.Counters) base.RangeDescriptor {
	first := int(c.Range) % len(h.Nodes)
	nodes, _ := farthest(slices.Concat(h.Nodes[first:], h.Nodes[:first]), h.Replicas)
	on := make([]base.NodeID, len(nodes))
	for i, n := range nodes {
		on[i] = n.Node
	}
	d := catalogue.NewRange(c.Range, span, ks, t, on)
	c.Range++
	return d
}
