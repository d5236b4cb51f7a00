package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// The replicas of a range should be in different failure domains. The allocator therefore prefers
// nodes in different regions, then nodes in different zones, and so on down the locality labels.
//
// A nearness score measures this, and lower is better. Each pair of the range's nodes adds a weight
// for every label that the two nodes share. The weights are chosen so that one shared outer label,
// such as a region, outweighs any number of shared inner labels.
//
// Rebalancing moves a replica only if the score falls, or if the score stays equal and the nodes'
// replica counts become more even. Replicas therefore never move back and forth.

// nearBits sets the weights of locality labels in the nearness score. Each label weighs 2^nearBits
// times as much as the next smaller one. For example, a region weighs that much more than a zone.
// No range has that many pairs of nodes, so one shared region outweighs any number of shared zones.
const nearBits = 14

// sharing is a lookup table for the nearness score of two nodes. The index is the number of leading
// locality labels, such as region and zone, that the nodes have in common.
var sharing = func() (sums [catalogue.MaxLabels + 1]int64) {
	for i := range catalogue.MaxLabels {
		sums[i+1] = sums[i] + 1<<(nearBits*(catalogue.MaxLabels-1-i))
	}
	return sums
}()

// near returns the nearness score of two localities, which grows with the number of labels that
// they share. Two nodes that cannot be distinguished by their labels get the maximum score, because
// they may be in the same failure domain.
func near(a, b base.Locality) int64 {
	shared, same := a.Shared(b)
	if same {
		shared = catalogue.MaxLabels
	}
	return sharing[shared]
}

// nearTo scores how close h is to the nodes in `others`, ignoring the node passed as `but`. The
// more locality labels h shares with them, the higher the score.
func nearTo(h *host, others []*host, but *host) (sum int64) {
	for _, o := range others {
		if o != but {
			sum += near(h.at, o.at)
		}
	}
	return sum
}

// nearness scores how close a set of hosts are to each other. It adds up the scores of all pairs of
// hosts. A pair scores higher the more locality labels the two hosts share.
func nearness(hosts []*host) (sum int64) {
	for i, h := range hosts {
		sum += nearTo(h, hosts[:i], nil)
	}
	return sum
}

// farthest picks n nodes that are spread as widely as possible. At each step it takes the node that
// is farthest from those already picked, or the first such node in a tie. The second result is the
// nearness score of the picked nodes.
func farthest(nodes []*catalogue.Node, n int) (list []*catalogue.Node, sum int64) {
	// For each remaining node left[i], to[i] scores how near it is to the nodes picked so far.
	left := slices.Clone(nodes)
	to := make([]int64, len(nodes))
	for len(list) < n && len(left) > 0 {
		next := slices.Index(to, slices.Min(to))
		list = append(list, left[next])
		sum += to[next]
		left = slices.Delete(left, next, next+1)
		to = slices.Delete(to, next, next+1)
		for i, d := range left {
			to[i] += near(d.Locality, list[len(list)-1].Locality)
		}
	}
	return list, sum
}

// domains returns the localities in which a range's replicas must be placed and in which its leader
// is preferred. Both come from the policy of the range's topic or keyspace.
func (v *View) domains(d *base.RangeDescriptor) *catalogue.Domains {
	if t := v.Catalogue.Topic(d.Topic); t != nil {
		return &t.Domains
	}
	if k := v.Catalogue.Keyspace(d.Keyspace); k != nil {
		return &k.Domains
	}
	return &anywhere
}

var anywhere catalogue.Domains

// checkDomains returns an error if too few nodes are alive to satisfy x, which holds a placement
// constraint and a leader preference. The caller must pass the live nodes that match the
// constraint.
func checkDomains(x catalogue.Domains, replicas int, alive []*catalogue.Node) error {
	if missing := replicas - len(alive); x.In != "" && missing > 0 {
		return fault.New(fault.Invalid, "cannot place %d replicas in %s: that locality needs %d more live nodes",
			replicas, x.In, missing).
			WithRemedy("start %d more nodes with %s in their --locality, or request fewer replicas", missing, x.In)
	}
	if !slices.ContainsFunc(alive, func(d *catalogue.Node) bool { return d.Locality.In(x.LeadersIn) }) &&
		x.LeadersIn != "" {
		return fault.New(fault.Invalid,
			"cannot place leaders in %s: no live node in that locality is allowed to host a replica",
			x.LeadersIn).
			WithRemedy(
				"start a node with %s in its --locality; `almanac cluster nodes` lists the localities of all nodes",
				x.LeadersIn)
	}
	return nil
}

// replicaShape describes what a range needs from placement: a number of replicas, and a locality
// label that their nodes must have.
type replicaShape struct {
	replicas int
	in       string
}

// bestNearness returns the lowest (best) nearness score that the usable nodes allow for a range.
// The argument x says how many replicas the range has, and which locality label their nodes need.
func (p *Pass) bestNearness(x replicaShape) int64 {
	sum, known := p.minNearness[x]
	if !known {
		candidates := slices.DeleteFunc(p.Catalogue.Nodes.All(), func(d *catalogue.Node) bool {
			h := p.hosts[d.Node]
			eligible := h.keepsReplicas() && h.at.In(x.in)
			return !eligible || h.crowded || p.Nodes[h.id].Capacity.LowDisk()
		})
		_, sum = farthest(candidates, x.replicas)
		p.minNearness[x] = sum
	}
	return sum
}

// voters returns the nodes that hold the voting replicas of a range. It returns nil if any replica
// of the range is on a node that is not alive.
func (p *Pass) voters(d *base.RangeDescriptor) []*host {
	hosts := make([]*host, 0, len(d.Replicas))
	for _, r := range d.Replicas {
		h := p.hosts[r.Node]
		if h == nil || !h.alive {
			return nil
		}
		if r.Role == base.RoleVoter {
			hosts = append(hosts, h)
		}
	}
	return hosts
}

// spare picks the node for an additional replica of a range, or returns nil if no node is eligible.
// It prefers the node that shares the fewest failure domains with the replicas that the range will
// keep. In a tie, it picks a node that stays uncrowded, and then the emptiest one. It skips a node
// that the replica would fill, because that node would then reject writes.
func (p *Pass) spare(d *base.RangeDescriptor, among []*host) (best *host) {
	var others []*host
	for _, r := range d.Replicas {
		if p.leaveReason(d, r) == "" && p.moves[d.Range].From != r.Node {
			others = append(others, p.hosts[r.Node])
		}
	}
	t := p.siblings(d)
	least := int64(0)
	for _, h := range among {
		if !p.accepts(h, d) || p.missingRoom(h, d.Range) > 0 {
			continue
		}
		// The score is tripled, so that the penalties for filling a disk only break ties.
		n := 3 * nearTo(h, others, nil)
		if !p.fits(h, d.Range) {
			n++
		}
		if !p.staysEven(h, d.Range) {
			n++
		}
		evener := best != nil && n == least && h.emptierThan(best, t)
		if best == nil || n < least || evener {
			best = h
			least = n
		}
	}
	return best
}

// maxSearchesPerPass limits the work of one planning pass. Improving a range's failure-domain
// diversity requires a search over all nodes, and so does balancing if the emptiest node has no
// room. One pass runs at most this many searches of each kind, and leaves the rest to later passes.
const maxSearchesPerPass = 256

// diversityMove picks the replica move that spreads the range best across failure domains. It
// returns the source and target nodes of the move that lowers the nearness score the most. Both are
// nil if no move lowers the score.
func (p *Pass) diversityMove(d visitedRange, hosts []*host) (from, to *host) {
	least := nearness(hosts)
	if least <= p.bestNearness(replicaShape{len(hosts), d.domains.In}) || p.searched == maxSearchesPerPass {
		return nil, nil
	}
	p.searched++
	t := d.siblings
	// own[i] is the part of the current score that hosts[i] contributes, and its[i] is the nearness
	// of a candidate to hosts[i]. They give the score after a move without a sum over all pairs.
	now := least
	own := make([]int64, len(hosts))
	its := make([]int64, len(hosts))
	for i, h := range hosts {
		own[i] = nearTo(h, hosts, h)
	}
	for _, s := range p.spares {
		all := int64(0)
		for i, h := range hosts {
			its[i] = near(s.at, h.at)
			all += its[i]
		}
		for i, h := range hosts {
			n := now - own[i] + all - its[i]
			evener := n == least && to != nil && replicaGap(t, h, s).widerThan(replicaGap(t, from, to))
			better := n < least || evener
			if better && p.accepts(s, d.RangeDescriptor) && p.fits(s, d.Range) {
				from = h
				to = s
				least = n
			}
		}
	}
	return from, to
}
