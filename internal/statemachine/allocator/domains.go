package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// The replicas of a range should not fail together. So they belong on nodes that differ as far out
// as possible: in the region if there are several, else in the zone. A number says how near the
// nodes of a range are to each other: it adds up the labels that each two of them share, and an
// outer label counts more than all inner ones of all pairs. The planner moves a replica only if
// this number falls, or if it stays and the numbers of replicas on the nodes even out. So no
// replica moves back and forth.

// nearBits is by how many bits a label counts more than the next inner one. A range has fewer pairs
// of nodes.
const nearBits = 14

// sharing is how near two nodes are to each other that share so many labels.
var sharing = func() (sums [catalogue.MaxLabels + 1]int64) {
	for i := range catalogue.MaxLabels {
		sums[i+1] = sums[i] + 1<<(nearBits*(catalogue.MaxLabels-1-i))
	}
	return sums
}()

// near returns how near two nodes are to each other. If nobody has said how they differ, they may
// be in the same place.
func near(a, b base.Locality) int64 {
	shared, same := a.Shared(b)
	if same {
		shared = catalogue.MaxLabels
	}
	return sharing[shared]
}

// nearTo returns how near a node is to the others, but one.
func nearTo(h *host, others []*host, but *host) (sum int64) {
	for _, o := range others {
		if o != but {
			sum += near(h.at, o.at)
		}
	}
	return sum
}

// nearness returns how near nodes are to each other.
func nearness(hosts []*host) (sum int64) {
	for i, h := range hosts {
		sum += nearTo(h, hosts[:i], nil)
	}
	return sum
}

// farthest returns n of the nodes, each as far as possible from those before it. Of equals, the
// first one comes first. It also returns how near these nodes are to each other.
func farthest(nodes []*catalogue.Node, n int) (list []*catalogue.Node, sum int64) {
	left, to := slices.Clone(nodes), make([]int64, len(nodes)) // to: how near each of them is to the list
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

// domains returns where the policy of a range wants its replicas.
func (v *View) domains(d *base.RangeDescriptor) catalogue.Domains {
	if t := v.Catalogue.Topic(d.Topic); t != nil {
		return t.Domains
	}
	if k := v.Catalogue.Keyspace(d.Keyspace); k != nil {
		return k.Domains
	}
	return catalogue.Domains{}
}

// checkDomains says why nodes that live in a domain are too few for its policy; nil if they are enough.
func checkDomains(x catalogue.Domains, replicas int, alive []*catalogue.Node) error {
	if missing := replicas - len(alive); x.In != "" && missing > 0 {
		return fault.New(fault.Invalid, "%d replicas in %s need %d more living nodes there", replicas, x.In, missing).
			WithRemedy("start %d more with %s in their --locality, or ask for fewer replicas", missing, x.In)
	}
	if !slices.ContainsFunc(alive, func(d *catalogue.Node) bool { return d.Locality.In(x.LeadersIn) }) &&
		x.LeadersIn != "" {
		return fault.New(fault.Invalid, "no living node that may have a replica is in %s, so none can lead there",
			x.LeadersIn).
			WithRemedy("start one with %s in its --locality; almanac cluster nodes shows those of all nodes",
				x.LeadersIn)
	}
	return nil
}

// area is a part of the cluster: the nodes at a locality, or within it, that have a label.
type area struct {
	at base.Locality
	in string
}

// lowest returns the node in a place with the fewest replicas that can take another one; nil if
// there is none.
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

// replicaShape is a number of replicas on nodes that have a label.
type replicaShape struct {
	replicas int
	in       string
}

// bestNearness returns how near to each other the nodes of a range must be at least.
func (p *Pass) bestNearness(x replicaShape) int64 {
	sum, known := p.minNearness[x]
	if !known {
		_, sum = farthest(slices.DeleteFunc(p.Catalogue.Nodes.All(), func(d *catalogue.Node) bool {
			h := p.hosts[d.Node]
			return !h.alive || h.leaveReason != "" || !h.at.In(x.in) || p.Nodes[h.id].Capacity.Scarce()
		}), x.replicas)
		p.minNearness[x] = sum
	}
	return sum
}

// voters returns the nodes that vote in a range; nil if a member is not alive.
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

// spare returns the node that should get another replica of a range: of those that can take it, the
// farthest from the members that stay, and of these the one with the fewest replicas. It returns
// nil if there is none.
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

// maxSearchesPerPass is for how many ranges a look searches among all nodes for a place that is farther
// away. The next look goes on.
const maxSearchesPerPass = 256

// diversityMove returns the move of a replica after which the nodes of a range are farthest from each
// other; nil if they cannot be farther than they are.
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

// balanceMove returns the move of a replica that evens out the numbers on the nodes the most, and brings
// the nodes of the range no nearer to each other; nil if the numbers are even enough.
func (p *Pass) balanceMove(d *base.RangeDescriptor, hosts []*host) (from, to *host) {
	in, maxGap := p.domains(d).In, p.slack
	any := p.lowest(area{in: in})
	for _, h := range hosts {
		if any == nil || h.replicas-any.replicas <= maxGap {
			continue
		}
		for _, at := range h.around {
			s := p.lowest(area{at, in})
			if s != nil && h.replicas-s.replicas > maxGap && p.accepts(s, d) && nearTo(s, hosts, h) <= nearTo(h, hosts, h) {
				from, to, maxGap = h, s, h.replicas-s.replicas
			}
		}
	}
	return from, to
}

// voterToReplace returns the node whose replica makes way for one that the range has already on another
// node; nil if that would improve nothing.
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
