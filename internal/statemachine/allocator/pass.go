package allocator

import (
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Pass is one round of placement planning. It examines all nodes and a subset of the ranges. Each
// decision assumes that the changes planned earlier in the same pass have completed. A Pass is
// valid only during the iteration of the placement service's event loop that created it.
type Pass struct {
	*View
	now    clock.Mono
	busy   []visitedRange // Raft ranges that need a membership change or a user-requested transfer
	steady []visitedRange // the other Raft ranges in this pass
	chains []visitedRange
	// switching holds the ranges that are changing their replication protocol and have already
	// ended their old log with a seal entry. The pass plans no other change for such a range until
	// the switch is complete.
	switching []visitedRange
	hosts     map[base.NodeID]*host // all nodes except removed ones
	moves     map[base.RangeID]catalogue.Move
	// stayingNodes is the number of nodes that are not being decommissioned or replaced.
	stayingNodes int
	limit        uint64            // see useLimit
	bounds       diskBounds        // see View.diskBounds
	spares       []*host           // nodes that can accept another replica now
	usable       []*host           // like spares, but including the nodes that are busy with new replicas
	chainsWait   bool              // no further chain gets a new member in this pass
	targets      map[area]*targets // caches the results of targetsIn

	minNearness  map[replicaShape]int64 // caches the results of bestNearness
	searched     int                    // number of ranges for which diversityMove has searched all nodes
	roomSearches int                    // number of searches of emptiestWithRoom

	oracle    *host // the node that leads the system range; nil if unknown
	transfers int   // leadership transfers that were requested and have not completed

	// The replica counts of two nodes can differ by up to `slack` without causing a rebalance.
	// slackLeaders is the same tolerance for leader counts.
	slack, slackLeaders int
}

// visitedRange is a range that a planning pass examines, together with the status that its leader
// has reported.
type visitedRange struct {
	*base.RangeDescriptor
	leader *report // valid only during the current iteration of the placement service's event loop

	// Each phase of a pass needs these, and among many owners each lookup is a cache miss.
	domains  *catalogue.Domains
	siblings *ownerTally
}

// each iterates over several lists without copying them.
func each(lists ...[]visitedRange) iter.Seq[visitedRange] {
	return func(yield func(visitedRange) bool) {
		for _, list := range lists {
			for _, s := range list {
				if !yield(s) {
					return
				}
			}
		}
	}
}

// host is the allocator's view of one node during a planning pass. It includes the effects of the
// changes that the pass has planned so far.
type host struct {
	id          base.NodeID
	instance    base.InstanceID
	at          base.Locality
	around      []base.Locality // the wider failure domains that contain the node's locality
	alive       bool
	heardFrom   base.Incarnation // the process that has reported in this term; zero if none has
	leaveReason string           // why replicas should move off this node; empty if they can stay
	mayLead     bool             // it is eligible to receive range leadership
	distrusted  bool             // its disk is or was slow, so it gets leaders only at a user's request
	blocked     bool             // see DiskHealth.Blocked
	crowded     bool             // its disk is crowded, and another node has room
	heavy       bool             // it is crowded, or its disk is too far above the mean to take more
	incoming    int64            // bytes of the replicas that are moving to it
	promised    int64            // bytes of the moves to it that have not started
	replicas    int
	arriving    int // number of replicas on this node that are still catching up
	newChains   int // number of chains that this pass has extended to it
	leaders     int // number of ranges that it leads, excluding the system range

	planned map[*ownerTally]share // see host.plan
}

// keepsReplicas reports whether the node is alive, and its replicas need not move off it.
func (h *host) keepsReplicas() bool { return h.alive && h.leaveReason == "" }

// changedSince reports whether the node has changed in a way that may create work for its ranges.
func (h *host) changedSince(was *host) bool {
	eligibilityChanged := was.leaveReason != h.leaveReason || was.mayLead != h.mayLead
	diskChanged := was.distrusted != h.distrusted || was.blocked != h.blocked
	return eligibilityChanged || diskChanged
}

// resumedSince reports whether the node counted as dead, and is back without having restarted.
func (h *host) resumedSince(was *host) bool {
	return h.alive && !was.alive && was.heardFrom == h.heardFrom
}

// Pass starts a planning pass. The pass examines all nodes, and every range that has been marked
// dirty because it might need work. It also examines a batch of the other ranges, chosen
// round-robin.
func (v *View) Pass(now clock.Mono) *Pass {
	p := &Pass{View: v, now: now, hosts: make(map[base.NodeID]*host), moves: make(map[base.RangeID]catalogue.Move)}
	p.targets = make(map[area]*targets)
	p.minNearness = make(map[replicaShape]int64)
	for _, m := range v.Catalogue.Moves.All() {
		p.moves[m.Range] = *m
	}
	p.addAlignments()
	nodes := v.Catalogue.Nodes.All()
	total := 0
	for _, n := range nodes {
		h := v.host(n, now)
		was := v.lastHosts[n.Node]
		if was != nil && h.changedSince(was) {
			v.markNodeDirty(n.Node)
			v.nodesChanged = true
		}
		if was != nil && h.resumedSince(was) {
			v.calmAt = now.Add(calmDelay)
		}
		p.hosts[n.Node] = h
		if v.stays(n) {
			p.stayingNodes++
		}
		total += h.replicas
	}
	v.lastHosts = p.hosts
	p.countWaitingMoves()
	p.markCrowded(nodes)
	p.slack = slack(total, p.stayingNodes)
	p.slackLeaders = slack(v.Catalogue.Ranges.Len(), p.stayingNodes)
	p.oracle = p.hosts[v.Leader(base.SystemRange, now)]
	if p.oracle != nil && p.oracle.leaders > 0 {
		p.oracle.leaders-- // Balancing does not count the system range.
	}
	p.countTransfers()
	ranges := v.rangesToVisit()
	p.steady = make([]visitedRange, 0, len(ranges))
	for _, d := range ranges {
		s := v.visit(d, now)
		if v.reports.next(d) != 0 {
			p.switching = append(p.switching, s)
			continue
		}
		if d.Protocol == base.ProtocolChain {
			p.chains = append(p.chains, s)
			p.countSyncing(d)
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
			if h := p.hosts[r.Node]; h != nil && r.Role == base.RoleLearner {
				h.incoming += p.size(d.Range)
				if !p.caughtUp(s.leader.Replica, r) {
					h.arriving++
				}
			}
		}
	}
	for _, s := range p.busy {
		p.countMove(s.RangeDescriptor)
	}
	for _, n := range nodes {
		h := p.hosts[n.Node]
		heard := v.Nodes[n.Node]
		if !h.keepsReplicas() || heard.Capacity.LowDisk() || heard.Stopping {
			continue
		}
		p.usable = append(p.usable, h)
		if h.arriving < v.Arrivals {
			p.spares = append(p.spares, h)
		}
	}
	return p
}

// countSyncing adds a chain's data to the bytes that are moving to the nodes of its new members.
func (p *Pass) countSyncing(d *base.RangeDescriptor) {
	for _, r := range d.Replicas {
		h := p.hosts[r.Node]
		if h != nil && r.Role == base.RoleSyncing && p.replica(r.Node, d.Range).Last == 0 {
			h.incoming += p.size(d.Range)
		}
	}
}

func (v *View) host(n *catalogue.Node, now clock.Mono) *host {
	id := n.Node
	h := &host{
		id:         id,
		instance:   n.Instance,
		at:         n.Locality,
		around:     n.Locality.Enclosing(),
		alive:      v.Alive(id, now),
		mayLead:    v.mayLead(id, now),
		distrusted: v.Nodes[id] != nil && v.Nodes[id].Disk.distrusted(),
		blocked:    v.Alive(id, now) && v.Nodes[id].Disk.Blocked,
		replicas:   v.tallies[id].replicas,
	}
	if heard := v.Nodes[id]; heard != nil {
		h.heardFrom = heard.Process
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

// calmDelay is how long balancing pauses after a node has counted as dead although it kept running.
// That is a sign of overload, which moves would make worse.
const calmDelay = 20 * time.Second

// balances reports whether the pass may move replicas or leaders only to even out their numbers.
// The numbers of leaders mean little while ranges are being created.
func (p *Pass) balances() bool { return !p.NoRebalance && p.now >= p.calmAt && len(p.Queued) == 0 }

// NextTimeout returns the earliest time at which a live node will count as dead, unless another
// heartbeat arrives from it. Read leases need no separate timeout, because a node's lease expires
// at that same moment. This also holds for leases that the previous placement leader granted.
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

// countTransfers adjusts each node's leader count as if all recently requested leadership transfers
// had completed. It discards the record of any transfer that was requested more than
// transferInterval ago.
func (p *Pass) countTransfers() {
	for id, m := range p.Moved {
		d := p.Catalogue.Range(id)
		if d == nil || p.now.Sub(m.At) >= transferInterval {
			delete(p.Moved, id)
			continue
		}
		if to := p.hosts[d.NodeOf(m.To)]; to != nil {
			p.countRequestedTransfer(d, to)
		}
	}
}

// countRequestedTransfer counts a range for the target of its transfer, and for no other node. The
// two nodes report a transfer at different times, so both or neither may claim the range.
func (p *Pass) countRequestedTransfer(d *base.RangeDescriptor, to *host) {
	if d.Range == base.SystemRange {
		p.oracle = to
		return
	}
	if p.Leader(d.Range, p.now) != to.id {
		p.transfers++
	}
	for _, r := range p.reports.of(d.Range) {
		if claimant := p.hosts[r.node]; claimant != nil && r.IsLeader {
			claimant.plan(p.siblings(d), leadership(d, -1))
		}
	}
	to.plan(p.siblings(d), leadership(d, 1))
}

// countTransfer updates the leader counts as if a range's leadership had moved between two nodes.
func (p *Pass) countTransfer(id base.RangeID, from, to *host) {
	if id == base.SystemRange {
		p.oracle = to
		return
	}
	if from != to {
		p.transfers++
	}
	d := p.Catalogue.Range(id)
	from.plan(p.siblings(d), leadership(d, -1))
	to.plan(p.siblings(d), leadership(d, 1))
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

// wanted returns the target number of voters for a range (R6). A user can set this number. The
// default grows as nodes join the cluster. Once a range has three replicas, the default never drops
// below three, even if nodes leave.
func (p *Pass) wanted(d *base.RangeDescriptor) int {
	switch requested := p.requestedReplicas(d); {
	case requested > 0:
		return requested
	case d.Range == base.SystemRange && p.stayingNodes >= 5:
		return 5
	case len(d.Replicas) >= 3:
		return 3
	}
	return catalogue.DefaultReplicas(p.stayingNodes)
}

// requestedReplicas returns the replica count that a user has set for a range, or for its topic or
// keyspace. It returns 0 if the default applies.
func (v *View) requestedReplicas(d *base.RangeDescriptor) int {
	if d.Target > 0 {
		return int(d.Target)
	}
	if t := v.Catalogue.Topic(d.Topic); t != nil {
		return t.Replicas
	}
	if k := v.Catalogue.Keyspace(d.Keyspace); k != nil {
		return k.Replicas
	}
	return 0
}

// accepts reports whether node h is eligible for a new replica of range d. The node must satisfy
// the range's placement constraint, and must not hold a replica of the range already. A replica
// that was removed from the range still counts until the node has destroyed it.
func (p *Pass) accepts(h *host, d *base.RangeDescriptor) bool {
	_, member := d.ReplicaOn(h.id)
	occupied := member || p.Nodes[h.id].holds[d.Range] || p.damaged(h.id, d.Range)
	return !occupied && h.at.In(p.domains(d).In)
}

// arrive updates the counts of node h after the pass has planned a new replica of range d on it.
func (p *Pass) arrive(h *host, d *base.RangeDescriptor) {
	h.plan(p.siblings(d), share{replicas: 1})
	h.incoming += p.size(d.Range)
	h.arriving++
	busy := h.arriving >= p.Arrivals
	if busy {
		p.spares = slices.DeleteFunc(p.spares, func(o *host) bool { return o == h })
	}
	for _, x := range p.targets {
		x.received(h, busy)
	}
}

// depart updates the counts of node h, which is going to lose its replica of range d.
func (p *Pass) depart(h *host, d *base.RangeDescriptor) { h.plan(p.siblings(d), share{replicas: -1}) }
