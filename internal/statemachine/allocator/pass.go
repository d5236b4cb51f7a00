package allocator

import (
	"fmt"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Pass is one look at the nodes, and at the ranges that are due. What it plans counts as done in
// what it plans afterwards. It ends with the turn that made it.
type Pass struct {
	*View
	now    clock.Mono
	busy   []visitedRange // ranges that need other members, or another leader because a user wants it
	steady []visitedRange // the others that this look sees
	chains []visitedRange
	// switching are the ranges whose logs have ended. Nothing else changes them meanwhile.
	switching    []visitedRange
	hosts        map[base.NodeID]*host // without those that were removed
	moves        map[base.RangeID]catalogue.Move
	stayingNodes int            // hosts that are not being drained, and whose place no other node has taken
	spares       []*host        // that can take another replica now
	lowestCache  map[area]*host // those of spares with the fewest replicas, as far as somebody has asked

	minNearness map[replicaShape]int64 // how near the nodes of a range must be to each other at least
	searched    int                    // ranges for which a place farther away was looked for

	oracle *host // leads the system range; nil if that is not known

	slack, slackLeaders int // by how much the numbers on two nodes may differ
}

// visitedRange is a range in a look.
type visitedRange struct {
	*base.RangeDescriptor
	leader *report // of this turn
}

// host is a node in a look.
type host struct {
	id          base.NodeID
	instance    base.InstanceID
	at          base.Locality
	around      []base.Locality // the places that at is in
	alive       bool
	leaveReason string // why others take over its replicas; empty if they should not
	mayLead     bool   // it may get the leadership of ranges
	replicas    int
	arriving    int // replicas among them that have not caught up yet
	leaders     int // without that of the system range
}

// Pass looks at all nodes, at the ranges that have something to do, and at some of the others in
// turn.
func (v *View) Pass(now clock.Mono) *Pass {
	p := &Pass{View: v, now: now, hosts: make(map[base.NodeID]*host), moves: make(map[base.RangeID]catalogue.Move)}
	p.lowestCache, p.minNearness = make(map[area]*host), make(map[replicaShape]int64)
	for _, m := range v.Catalogue.Moves.All() {
		p.moves[m.Range] = *m
	}
	nodes, total := v.Catalogue.Nodes.All(), 0
	for _, n := range nodes {
		h := v.host(n, now)
		if was := v.lastHosts[n.Node]; was != nil && (was.leaveReason != h.leaveReason || was.mayLead != h.mayLead) {
			v.markNodeDirty(n.Node)
			v.nodesChanged = true
		}
		if p.hosts[n.Node] = h; !v.drained(n.Node) && n.Peer != "" {
			p.stayingNodes++
		}
		total += h.replicas
	}
	v.lastHosts = p.hosts
	p.slack, p.slackLeaders = slack(total, p.stayingNodes), slack(v.Catalogue.Ranges.Len(), p.stayingNodes)
	if p.oracle = p.hosts[v.Leader(base.SystemRange, now)]; p.oracle != nil && p.oracle.leaders > 0 {
		p.oracle.leaders--
	}
	p.countTransfers()
	for _, d := range v.rangesToVisit() {
		s := v.visit(d, now)
		if v.reports.next(d) != 0 {
			p.switching = append(p.switching, s)
			continue
		}
		if d.Protocol == base.ProtocolChain {
			p.chains = append(p.chains, s)
			continue
		}
		if len(d.Replicas) == p.wanted(d) && !p.unsteady(d) {
			delete(v.dirty, d.Range)
			p.steady = append(p.steady, s)
			continue
		}
		v.dirty[d.Range] = true
		p.busy = append(p.busy, s)
		for _, r := range d.Replicas {
			if h := p.hosts[r.Node]; h != nil && r.Role == base.RoleLearner && !p.caughtUp(s.leader.Replica, r) {
				h.arriving++
			}
		}
	}
	for _, s := range p.busy {
		p.countMove(s.RangeDescriptor)
	}
	for _, n := range nodes {
		if h := p.hosts[n.Node]; h.alive && h.leaveReason == "" &&
			h.arriving < v.Arrivals && !v.Nodes[h.id].Capacity.Scarce() && !v.Nodes[h.id].Stopping {
			p.spares = append(p.spares, h)
		}
	}
	return p
}

func (v *View) host(n *catalogue.Node, now clock.Mono) *host {
	id := n.Node
	h := &host{
		id:       id,
		instance: n.Instance,
		at:       n.Locality,
		around:   n.Locality.Around(),
		alive:    v.Alive(id, now),
		mayLead:  v.mayLead(id, now),
		replicas: v.tallies[id].replicas,
	}
	if h.alive {
		h.leaders = v.Nodes[id].leaders
	}
	switch {
	case v.drained(id):
		h.leaveReason = fmt.Sprintf("node %d is drained", id)
	case v.gone(id, now):
		h.leaveReason = fmt.Sprintf("node %d is gone", id)
	}
	return h
}

// NextTimeout returns when the next node counts as dead, if none reports any more. That is also
// when the leases end that the nodes had got with their last reports, or from an earlier placement.
func (p *Pass) NextTimeout() clock.Mono {
	next := p.now.Add(p.DeadAfter) + 1
	for _, n := range p.Nodes {
		if at := n.LastHeard.Add(p.DeadAfter) + 1; at > p.now {
			next = min(next, at)
		}
	}
	if at := p.Since.Add(p.DeadAfter) + 1; at > p.now {
		next = min(next, at)
	}
	return next
}

// countTransfers counts the leaders that are about to change as if they had.
func (p *Pass) countTransfers() {
	for id, m := range p.Moved {
		d := p.Catalogue.Range(id)
		if d == nil || p.now.Sub(m.At) >= transferInterval {
			delete(p.Moved, id)
			continue
		}
		from, to := p.hosts[p.Leader(id, p.now)], p.hosts[d.NodeOf(m.To)]
		if to != nil && from != nil {
			p.countTransfer(id, from, to)
		}
	}
}

// countTransfer counts the leadership of a range at its next node.
func (p *Pass) countTransfer(id base.RangeID, from, to *host) {
	if id == base.SystemRange {
		p.oracle = to
		return
	}
	from.leaders--
	to.leaders++
}

// leaveReason says why a replica should leave its range; empty if it should not.
func (p *Pass) leaveReason(d *base.RangeDescriptor, r base.ReplicaDescriptor) string {
	switch h := p.hosts[r.Node]; {
	case h == nil:
		return fmt.Sprintf("node %d was removed", r.Node)
	case h.instance != r.Instance:
		return fmt.Sprintf("node %d has lost its stores", r.Node)
	case h.leaveReason == "" && !h.at.In(p.domains(d).In):
		return fmt.Sprintf("its replicas belong in %s", p.domains(d).In)
	default:
		return h.leaveReason
	}
}

// wanted returns how many voters a range should have (R6). The default rises with the number of
// nodes and does not fall with it.
func (p *Pass) wanted(d *base.RangeDescriptor) int {
	switch t, k := p.Catalogue.Topic(d.Topic), p.Catalogue.Keyspace(d.Keyspace); {
	case d.Target > 0:
		return int(d.Target)
	case t != nil && t.Replicas > 0:
		return t.Replicas
	case k != nil && k.Replicas > 0:
		return k.Replicas
	case d.Range == base.SystemRange && p.stayingNodes >= 5:
		return 5
	case len(d.Replicas) >= 3:
		return 3
	}
	return catalogue.DefaultReplicas(p.stayingNodes)
}

// accepts says whether the policy of a range allows a replica on a node, and the node has none, nor
// one that has left the range.
func (p *Pass) accepts(h *host, d *base.RangeDescriptor) bool {
	_, member := d.ReplicaOn(h.id)
	return !member && !p.Nodes[h.id].holds[d.Range] && h.at.In(p.domains(d).In)
}

// arrive counts a new replica on a node.
func (p *Pass) arrive(h *host) {
	h.replicas++
	if h.arriving++; h.arriving >= p.Arrivals {
		p.spares = slices.DeleteFunc(p.spares, func(o *host) bool { return o == h })
	}
	maps.DeleteFunc(p.lowestCache, func(_ area, lowest *host) bool { return lowest == h })
}

// slack returns by how much the numbers on two nodes may differ: 5 % of the average, and at least
// 1.
func slack(total, nodes int) int { return max(1, total/max(nodes, 1)/20) }
