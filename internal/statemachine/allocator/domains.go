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
// It measures this with a nearness score, where lower is better. The score is a weighted sum of the
// locality labels that each pair of the range's nodes has in common. One shared outer label, such
// as the region, weighs more than all shared inner labels of all pairs together.
//
// A replica moves if the move lowers the score. If the score would stay equal, the replica moves
// only to even out the nodes' replica counts. Replicas therefore never move back and forth.

// nearBits sets the weights of the locality labels in the nearness score. Each label weighs
// 2^nearBits times as much as the label one level below it, for example a region compared with a
// zone. That factor exceeds the number of node pairs in any range, so one shared region outweighs
// any number of shared zones.
const nearBits = 14

// sharing[n] is the nearness score of two nodes that share their n outermost locality labels, such
// as region and zone.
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

// nearTo returns the sum of the nearness scores between h and each node in others, except the node
// `but`. A higher score means more shared locality labels.
func nearTo(h *host, others []*host, but *host) (sum int64) {
	for _, o := range others {
		if o != but {
			sum += near(h.at, o.at)
		}
	}
	return sum
}

// nearness returns the nearness score of a set of hosts, summed over all pairs. The more locality
// labels the hosts share, the higher the score.
func nearness(hosts []*host) (sum int64) {
	for i, h := range hosts {
		sum += nearTo(h, hosts[:i], nil)
	}
	return sum
}

// farthest greedily picks n nodes, each as far as possible from the nodes already picked. Ties go
// to the node that is listed first. It also returns the nearness score of the picked nodes.
func farthest(nodes []*catalogue.Node, n int) (list []*catalogue.Node, sum int64) {
	// to[i] is the nearness score between left[i] and the nodes picked so far
	left, to := slices.Clone(nodes), make([]int64, len(nodes))
	for len(list) < n && len(left) > 0 {
		next := slices.Index(to, slices.Min(to))
		list, sum = append(list, left[next]), sum+to[next]
		left, to = slices.Delete(left, next, next+1), slices.Delete(to, next, next+1)
		for i, d := range left {
			to[i] += near(d.Locality, list[len(list)-1].Locality)
		}
	}
	return list, sum
}

// domains returns the localities in which a range's replicas must be placed and in which its leader
// is preferred. Both come from the policy of the range's topic or keyspace.
func (v *View) domains(d *base.RangeDescriptor) catalogue.Domains {
	if t := v.Catalogue.Topic(d.Topic); t != nil {
		return t.Domains
	}
	if k := v.Catalogue.Keyspace(d.Keyspace); k != nil {
		return k.Domains
	}
	return catalogue.Domains{}
}

// checkDomains returns an error if there are too few live nodes to satisfy the placement constraint
// or the leader preference in x. The argument alive lists the live nodes that match the constraint.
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

// area selects a set of nodes. A node belongs to the area if it lies within the locality `at` and
// also has the locality label `in`.
type area struct {
	at base.Locality
	in string
}

// lowest returns the node with the fewest replicas among the nodes that x selects. It considers
// only nodes that can accept another replica, and returns nil if there is none.
func (p *Pass) lowest(x area) *host {
	best, known := p.lowestCache[x]
	if known {
		return best
	}
	for _, h := range p.spares {
		if h.at.In(x.in) && slices.Contains(h.around, x.at) && (best == nil || h.replicas < best.replicas) {
			best = h
		}
	}
	p.lowestCache[x] = best
	return best
}

// replicaShape is a replica count together with the label that the replicas' nodes must have.
type replicaShape struct {
	replicas int
	in       string
}

// bestNearness returns the lowest (best) nearness score that a range could achieve on the usable
// nodes. x gives the range's number of replicas and the locality label that their nodes must have.
func (p *Pass) bestNearness(x replicaShape) int64 {
	sum, known := p.minNearness[x]
	if !known {
		_, sum = farthest(slices.DeleteFunc(p.Catalogue.Nodes.All(), func(d *catalogue.Node) bool {
			h := p.hosts[d.Node]
			return !h.alive || h.leaveReason != "" || !h.at.In(x.in) || p.Nodes[h.id].Capacity.LowDisk()
		}), x.replicas)
		p.minNearness[x] = sum
	}
	return sum
}

// voters returns the nodes of a range's voters, or nil if any member's node is not alive.
func (p *Pass) voters(d *base.RangeDescriptor) (hosts []*host) {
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
// It prefers the node whose locality is farthest from the range's remaining members. Ties go to the
// node with the fewest replicas.
func (p *Pass) spare(d *base.RangeDescriptor) (best *host) {
	var others []*host
	for _, r := range d.Replicas {
		if p.leaveReason(d, r) == "" && p.moves[d.Range].From != r.Node {
			others = append(others, p.hosts[r.Node])
		}
	}
	least := int64(0)
	for _, h := range p.spares {
		if !p.accepts(h, d) {
			continue
		}
		if n := nearTo(h, others, nil); best == nil || n < least || n == least && h.replicas < best.replicas {
			best, least = h, n
		}
	}
	return best
}

// maxSearchesPerPass limits the work of one planning pass. A pass searches all nodes for a better
// failure domain for at most this many ranges. Later passes handle the remaining ranges.
const maxSearchesPerPass = 256

// diversityMove returns the replica move that best spreads the range across failure domains, which
// is the move that lowers its nearness score the most. It returns nil if no move lowers the score.
func (p *Pass) diversityMove(d *base.RangeDescriptor, hosts []*host) (from, to *host) {
	least := nearness(hosts)
	if least <= p.bestNearness(replicaShape{len(hosts), p.domains(d).In}) || p.searched == maxSearchesPerPass {
		return nil, nil
	}
	p.searched++
	now, own, its := least, make([]int64, len(hosts)), make([]int64, len(hosts))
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
			if (n < least || n == least && to != nil && s.replicas-h.replicas < to.replicas-from.replicas) &&
				p.accepts(s, d) {
				from, to, least = h, s, n
			}
		}
	}
	return from, to
}

// balanceMove returns the replica move that best evens out the nodes' replica counts. It considers
// only moves that do not reduce the range's failure-domain diversity (raise its nearness score). It
// returns nil if the counts are even enough.
func (p *Pass) balanceMove(d *base.RangeDescriptor, hosts []*host) (from, to *host) {
	in, maxGap := p.domains(d).In, p.slack
	any := p.lowest(area{in: in})
	for _, h := range hosts {
		if any == nil || h.replicas-any.replicas <= maxGap {
			continue
		}
		for _, at := range h.around {
			s := p.lowest(area{at, in})
			if s != nil && h.replicas-s.replicas > maxGap &&
				p.accepts(s, d) && nearTo(s, hosts, h) <= nearTo(h, hosts, h) {
				from, to, maxGap = h, s, h.replicas-s.replicas
			}
		}
	}
	return from, to
}

// voterToReplace picks the source node of a replica move, for a range that already has a learner on
// the target node `to`. The learner should replace the voter on the returned node. The result is
// nil if no replacement would improve failure-domain diversity or balance.
func (p *Pass) voterToReplace(d *base.RangeDescriptor, to *host) (from *host) {
	hosts := p.voters(d)
	now := nearness(hosts)
	least := now
	for _, h := range hosts {
		n := now - nearTo(h, hosts, h) + nearTo(to, hosts, h)
		even := from == nil && h.replicas >= to.replicas && d.Range != base.SystemRange ||
			from != nil && h.replicas > from.replicas
		if n < least || n == least && even {
			from, least = h, n
		}
	}
	return from
}
