package allocator

import (
	"fmt"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Pass is one planning pass over all nodes and a subset of the ranges. Each decision in a pass
// assumes that the changes planned earlier in the same pass have completed. The placement service
// creates a Pass in one iteration of its event loop, and must not use it in a later iteration.
type Pass struct {
	*View
	now    clock.Mono
	busy   []visitedRange // Raft ranges that need a membership change or a user-requested transfer
	steady []visitedRange // Raft ranges in this pass that need no membership change or user-requested transfer
	chains []visitedRange
	// switching holds the ranges that are switching to another replication protocol, and have
	// already appended the final entry of their old log (the seal). No other change is planned for
	// these ranges until the switch is complete.
	switching []visitedRange
	hosts     map[base.NodeID]*host // all nodes except removed ones
	moves     map[base.RangeID]catalogue.Move
	// number of nodes that are neither being decommissioned nor being replaced by a new node
	stayingNodes int
	spares       []*host        // nodes that can accept another replica now
	lowestCache  map[area]*host // caches the results of lowest

	minNearness map[replicaShape]int64 // caches the results of bestNearness
	searched    int                    // number of ranges for which diversityMove has searched all nodes

	oracle *host // the node that leads the system range; nil if unknown

	// slack is the tolerated difference between the replica counts of two nodes. slackLeaders is
	// the tolerated difference between their leader counts.
	slack, slackLeaders int
}

// visitedRange is a range in a pass, together with its leader's report.
type visitedRange struct {
	*base.RangeDescriptor
	leader *report // valid only during the current iteration of the placement service's event loop
}

// host is the state of a node during a pass, including the changes planned so far.
type host struct {
	id          base.NodeID
	instance    base.InstanceID
	at          base.Locality
	around      []base.Locality // the wider failure domains that contain the node's locality
	alive       bool
	leaveReason string // why its replicas should be replaced; empty if they should not
	mayLead     bool   // it is eligible to receive range leadership
	replicas    int
	arriving    int // number of its replicas that have not caught up yet
	leaders     int // number of ranges that it leads, excluding the system range
}

// Pass starts a planning pass. The pass covers all nodes and all ranges that are marked dirty
// because they may need work. It also covers a batch of the other ranges, chosen round-robin.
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
			h.arriving < v.Arrivals && !v.Nodes[h.id].Capacity.LowDisk() && !v.Nodes[h.id].Stopping {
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
		around:   n.Locality.Enclosing(),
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

// NextTimeout returns the earliest time at which a node that is now alive would count as dead, if
// no more heartbeats arrived. Read leases need no separate timeout, because a node's lease expires
// at the moment when the node starts to count as dead. This also holds for leases that the previous
// placement leader granted.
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

// countTransfers updates the nodes' leader counts as if the recently requested leadership transfers
// had completed. It forgets requests that are older than transferInterval.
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

// countTransfer updates the leader counts as if a range's leadership had moved between two nodes.
func (p *Pass) countTransfer(id base.RangeID, from, to *host) {
	if id == base.SystemRange {
		p.oracle = to
		return
	}
	from.leaders--
	to.leaders++
}

// leaveReason returns the reason why a replica should be removed from its range, or "" if it should
// stay.
func (p *Pass) leaveReason(d *base.RangeDescriptor, r base.ReplicaDescriptor) string {
	switch h := p.hosts[r.Node]; {
	case h == nil:
		return fmt.Sprintf("node %d was removed", r.Node)
	case h.instance != r.Instance:
		return fmt.Sprintf("node %d has lost its stores", r.Node)
	case h.leaveReason == "" && !h.at.In(p.domains(d).In):
		return fmt.Sprintf("its replicas must be placed in %s", p.domains(d).In)
	default:
		return h.leaveReason
	}
}

// wanted returns the target number of voters for a range (R6). Unless a user has set a target, the
// target grows as nodes join the cluster. Once a range has three replicas, this default target
// stays at three or more even if nodes leave.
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

// accepts reports whether a node may get a new replica of a range. The node must satisfy the
// range's placement constraint, and must hold no replica of the range. A removed replica that the
// node has not destroyed yet also disqualifies the node.
func (p *Pass) accepts(h *host, d *base.RangeDescriptor) bool {
	_, member := d.ReplicaOn(h.id)
	return !member && !p.Nodes[h.id].holds[d.Range] && h.at.In(p.domains(d).In)
}

// arrive counts a newly planned replica on a node.
func (p *Pass) arrive(h *host) {
	h.replicas++
	if h.arriving++; h.arriving >= p.Arrivals {
		p.spares = slices.DeleteFunc(p.spares, func(o *host) bool { return o == h })
	}
	maps.DeleteFunc(p.lowestCache, func(_ area, lowest *host) bool { return lowest == h })
}

// slack returns the tolerated difference between the counts of two nodes: 5 % of the average per
// node, and at least 1.
func slack(total, nodes int) int { return max(1, total/max(nodes, 1)/20) }
