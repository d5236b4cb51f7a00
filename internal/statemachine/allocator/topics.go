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

// Hosts holds the nodes chosen for a new topic or keyspace, and the number of replicas per range.
type Hosts struct {
	Nodes    []*catalogue.Node
	Replicas int
	// held and led count each node's replicas and leaders of the new ranges. heldBefore and
	// ledBefore count those of the others.
	held, led, heldBefore, ledBefore map[base.NodeID]int
	// freeMemory holds what each node's replicas may still take, after those of the new ranges.
	freeMemory map[base.NodeID]int64
}

// Complete reports whether the placement service knows reliably which nodes are alive. That is the
// case once every node has sent a heartbeat to the current placement leader. It is also the case
// once that leader's term has lasted longer than DeadAfter.
func (v *View) Complete(now clock.Mono) bool {
	return len(v.alive(now)) >= v.Catalogue.Nodes.Len() || now.Sub(v.Since) > v.DeadAfter
}

// Hosts chooses the nodes for a topic or keyspace, given its replica count and locality
// constraints. A count of 0 selects the default count. Hosts prefers live nodes. If the default
// count requires more nodes, Hosts adds those whose leaders are drained, and then dead ones. Those
// create their replicas when they return (R6).
func (v *View) Hosts(replicas int, domains catalogue.Domains, now clock.Mono) (Hosts, error) {
	nodes, n, err := v.eligible(replicas, domains, now)
	if err != nil {
		return Hosts{}, err
	}
	h := Hosts{
		Replicas:   n,
		held:       make(map[base.NodeID]int),
		led:        make(map[base.NodeID]int),
		heldBefore: make(map[base.NodeID]int),
		ledBefore:  make(map[base.NodeID]int),
		freeMemory: make(map[base.NodeID]int64),
	}
	h.Nodes, _ = farthest(nodes, len(nodes)) // neighbours in the list are in different failure domains
	for _, d := range nodes {
		h.heldBefore[d.Node] = v.tallies[d.Node].replicas
		h.freeMemory[d.Node] = v.freeMemory(d.Node, ShareForNew)
		if heard := v.Nodes[d.Node]; heard != nil {
			h.ledBefore[d.Node] = heard.leaders
		}
	}
	if oracle := v.Leader(base.SystemRange, now); oracle != 0 {
		h.ledBefore[oracle]-- // balancing does not count the system range
	}
	for _, leader := range v.Queued {
		h.ledBefore[leader]++
	}
	return h, nil
}

// eligible returns the nodes of Hosts in any order, and the number of replicas per range.
func (v *View) eligible(
	replicas int, domains catalogue.Domains, now clock.Mono,
) (nodes []*catalogue.Node, n int, err error) {
	all := slices.DeleteFunc(v.Catalogue.Nodes.All(), func(d *catalogue.Node) bool { return !v.stays(d) })
	n = cmp.Or(replicas, catalogue.DefaultReplicas(len(all)))
	var alive, inMaintenance, dead []*catalogue.Node
	for _, d := range all {
		switch {
		case !d.Locality.In(domains.In):
		case !v.Alive(d.Node, now):
			dead = append(dead, d)
		case v.drain(d.Node) != nil:
			inMaintenance = append(inMaintenance, d)
		default:
			alive = append(alive, d)
		}
	}
	alive = fillUp(alive, inMaintenance, n)
	if err := checkDomains(domains, n, alive); err != nil {
		return nil, 0, err
	}
	if replicas > len(alive) {
		return nil, 0, fault.New(fault.Invalid, "%d replicas were requested, but only %d nodes are alive",
			replicas, len(alive)).
			WithRemedy("add nodes, restart any that are down, or set --replicas to at most %d", len(alive))
	}
	if len(alive) <= n/2 {
		return nil, 0, fault.New(fault.Unavailable,
			"only %d of %d nodes are alive, which is too few to host a majority of the %d replicas of a new range",
			len(alive), len(all), n).WithRemedy("restart the nodes that are down")
	}
	alive = v.withRoom(alive, n, now)
	if replicas == 0 {
		alive = v.onlyHome(alive)
	}
	return fillUp(alive, dead, n), n, nil
}

// fillUp appends nodes from the reserve until the list has n nodes, or the reserve is used up.
func fillUp(list, reserve []*catalogue.Node, n int) []*catalogue.Node {
	missing := max(0, n-len(list))
	return append(list, reserve[:min(len(reserve), missing)]...)
}

// initialRanges returns the number of ranges of a new topic: one per node, or one per partition if
// there are fewer partitions than nodes.
func initialRanges(t *catalogue.Topic, nodes int) int { return min(int(t.Partitions), nodes) }

// InitialBoundaries returns the first partition of each range of a new topic, followed by the
// number of its partitions.
func InitialBoundaries(t *catalogue.Topic, nodes int) (list []base.Partition) {
	n := initialRanges(t, nodes)
	for i := range n {
		list = append(list, base.Partition(int(t.Partitions)*i/n))
	}
	return append(list, base.Partition(t.Partitions))
}

// Ranges divides a new topic's partitions among ranges. It allocates the range IDs from the
// counters c.
func (h Hosts) Ranges(t *catalogue.Topic, c *catalogue.Counters) []base.RangeDescriptor {
	at := InitialBoundaries(t, len(h.Nodes))
	var ranges []base.RangeDescriptor
	for i := range len(at) - 1 {
		ranges = append(ranges, h.place(keys.PartitionSpan(t.ID, at[i], at[i+1]), 0, t.ID, c))
	}
	return ranges
}

// KeyspaceRanges returns the range descriptors of a new keyspace. The argument `cuts` lists the
// split keys, and the caller must sort it. The range IDs are allocated from the counters c. The ID
// of the first range also serves as the keyspace ID.
func (h Hosts) KeyspaceRanges(cuts [][]byte, c *catalogue.Counters) []base.RangeDescriptor {
	id := base.KeyspaceID(c.Range)
	var ranges []base.RangeDescriptor
	for i, start := range append([][]byte{nil}, cuts...) {
		var end []byte // nil means the end of the keyspace
		if i < len(cuts) {
			end = cuts[i]
		}
		ranges = append(ranges, h.place(keys.UserSpan(id, start, end), id, 0, c))
	}
	return ranges
}

// Replacement returns the descriptor of a new range with the span of a lost one. It allocates the
// range ID from the counters c.
func (h Hosts) Replacement(lost *base.RangeDescriptor, c *catalogue.Counters) base.RangeDescriptor {
	return h.place(lost.Span, lost.Keyspace, lost.Topic, c)
}

// place creates the descriptor of a new range. It spreads the replicas over as many failure domains
// as possible, and prefers the nodes that rebalancing would prefer, so that it has nothing to
// correct. Ties go to a different node for each range.
func (h Hosts) place(span base.Span, ks base.KeyspaceID, t base.TopicID, c *catalogue.Counters) base.RangeDescriptor {
	first := int(c.Range) % len(h.Nodes)
	nodes := slices.Concat(h.Nodes[first:], h.Nodes[:first])
	memory := memoryOf(&base.RangeDescriptor{Span: span, Topic: t})
	missingMemory := func(n *catalogue.Node) int64 { return max(0, memory-h.freeMemory[n.Node]) }
	slices.SortStableFunc(nodes, func(a, b *catalogue.Node) int {
		return cmp.Or(cmp.Compare(missingMemory(a), missingMemory(b)),
			h.held[a.Node]-h.held[b.Node], h.heldBefore[a.Node]-h.heldBefore[b.Node])
	})
	nodes, _ = farthest(nodes, h.Replicas)
	slices.SortStableFunc(nodes, func(a, b *catalogue.Node) int {
		return cmp.Or(h.led[a.Node]-h.led[b.Node], h.ledBefore[a.Node]-h.ledBefore[b.Node])
	})
	on := make([]base.NodeID, len(nodes))
	for i, n := range nodes {
		on[i] = n.Node
		h.held[n.Node]++
		h.freeMemory[n.Node] -= memory
	}
	h.led[on[0]]++ // the first replica campaigns
	d := catalogue.NewRange(c.Range, span, ks, t, on)
	c.Range++
	return d
}
