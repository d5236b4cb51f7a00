package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// State is the liveness or decommissioning state of a node. The values are shown to users.
type State string

const (
	Joining  State = "joining"  // the node has an ID but has not reported yet
	Up       State = "up"       // the node is sending heartbeats
	Suspect  State = "suspect"  // no heartbeat for longer than DeadAfter
	Down     State = "down"     // no heartbeat for longer than DownAfter; its replicas are being replaced
	Draining State = "draining" // still serving while its replicas or leaders move away
	Drained  State = "drained"  // the drain is complete
	Removed  State = "removed"  // the node is no longer part of the cluster
)

// Status describes a node for display to administrators.
type Status struct {
	State    State
	Ranges   uint32 // ranges that have a member on the node
	Learners uint32 // ranges whose replica on the node is still a learner
	Leaders  uint32 // ranges that the node leads
	Heads    uint32 // chains whose head is on the node
	Tails    uint32 // chains whose tail is on the node
	Replicas uint32 // replicas that the node reports, including removed ones not yet destroyed
	Bytes    uint64 // total size of the reported replicas
	Memory   int64  // estimated memory of its replicas, in bytes; 0 if the placement service is too old
}

// Status returns the status of every node in the catalogue.
func (v *View) Status(now clock.Mono) map[base.NodeID]Status {
	status := make(map[base.NodeID]Status)
	for _, d := range v.Catalogue.Nodes.All() {
		t := v.tallies[d.Node]
		s := Status{
			Ranges: uint32(t.replicas), Learners: uint32(t.learners), Heads: uint32(t.heads), Tails: uint32(t.tails),
			Memory: t.memory,
		}
		if n := v.Nodes[d.Node]; n != nil {
			s.Replicas = uint32(len(n.holds))
			s.Bytes = n.bytes
		}
		if v.Alive(d.Node, now) {
			s.Leaders = uint32(v.Nodes[d.Node].leaders)
		}
		s.State = v.state(d, s, now)
		status[d.Node] = s
	}
	return status
}

func (v *View) state(d *catalogue.Node, s Status, now clock.Mono) State {
	drain := v.drain(d.Node)
	leadersMustLeave := drain != nil && s.Leaders > 0
	replicasMustLeave := drain != nil && !drain.OnlyLeaders && v.hasReplicas(d.Node, s)
	switch {
	case leadersMustLeave || replicasMustLeave:
		return Draining
	case drain != nil:
		return Drained
	case v.Alive(d.Node, now):
		return Up
	case v.Nodes[d.Node] == nil && d.Incarnation == (base.Incarnation{}):
		return Joining
	case v.gone(d.Node, now):
		return Down
	}
	return Suspect
}

// hasReplicas reports whether a node has any replicas, including removed ones that it has not
// destroyed yet.
func (v *View) hasReplicas(id base.NodeID, s Status) bool {
	if s.Ranges > 0 {
		return true
	}
	n := v.Nodes[id]
	return n != nil && len(n.holds) > 0
}

// drained reports whether a user has asked to move all replicas off a node. It returns false if the
// drain request moves only leaders.
func (v *View) drained(id base.NodeID) bool {
	d := v.drain(id)
	return d != nil && !d.OnlyLeaders
}

// drain returns the drain request for a node, or nil if there is none.
func (v *View) drain(id base.NodeID) *catalogue.Drain {
	return v.Catalogue.Drains.Get(catalogue.DrainKey(id))
}

// gone reports whether a node's replicas should be replaced. That is the case if the node has sent
// no heartbeat for the duration DownAfter, or if a new node has taken over its address.
func (v *View) gone(id base.NodeID, now clock.Mono) bool {
	if n := v.Catalogue.Node(id); n != nil && n.Peer == "" {
		return true
	}
	lastHeard := v.Since
	if n := v.Nodes[id]; n != nil {
		lastHeard = n.LastHeard
	}
	return now.Sub(lastHeard) > v.DownAfter
}

// Replaced returns a node whose address a new node has taken over, and that is no longer a member
// of any range. It returns 0 if there is none.
func (v *View) Replaced() base.NodeID {
	for _, n := range v.Catalogue.Nodes.All() {
		if n.Peer == "" && v.tallies[n.Node].replicas == 0 {
			return n.Node
		}
	}
	return 0
}

// mayLead reports whether a node is eligible to receive range leadership.
func (v *View) mayLead(id base.NodeID, now clock.Mono) bool {
	if !v.Alive(id, now) {
		return false
	}
	n := v.Nodes[id]
	return !n.Stopping && !n.Capacity.LowDisk() && v.drain(id) == nil
}

// MayDrain returns an error if a node cannot be drained, because the other nodes cannot take over
// its replicas or leaderships.
func (v *View) MayDrain(drain catalogue.Drain, now clock.Mono) error {
	others := make(map[string]int) // usable nodes other than the drained one, by locality; "" has the total
	for _, id := range v.alive(now) {
		if n := v.Catalogue.Nodes.Get(catalogue.NodeKey(id)); n != nil && id != drain.Node && !v.drained(id) {
			for _, label := range append(n.Locality.Labels(), "") {
				others[label]++
			}
		}
	}
	// Find the range that lacks the most nodes.
	var missing int
	var where base.RangeID
	var in string
	p := v.Pass(now)
	for _, d := range v.Catalogue.Ranges.All() {
		if r, member := d.ReplicaOn(drain.Node); !member || r.Role == base.RoleLearner {
			continue
		}
		if drain.OnlyLeaders && len(d.Replicas) == 1 {
			return fault.New(fault.Invalid, "range %d has its only replica on node %d, so no other node can lead it",
				d.Range, drain.Node).
				WithRemedy("drain the node without --leaders, or add nodes until the cluster has three")
		}
		n := p.wanted(d)
		if d.Range == base.SystemRange {
			n = min(n, 3) // three replicas are enough for the system range during a drain
		}
		if label := v.domains(d).In; n-others[label] > missing {
			missing = n - others[label]
			where = d.Range
			in = label
		}
	}
	if missing > 0 && in != "" && !drain.OnlyLeaders {
		return fault.New(fault.Invalid,
			"no other node can take over the replicas of node %d: range %d needs %d more live nodes in %s",
			drain.Node, where, missing, in).
			WithRemedy("start %d more nodes with --join and with %s in their --locality, then retry the drain",
				missing, in)
	}
	if missing > 0 && !drain.OnlyLeaders {
		return fault.New(fault.Invalid,
			"no other node can take over the replicas of node %d: range %d needs %d more live nodes",
			drain.Node, where, missing).
			WithRemedy("start %d more nodes with --join, then retry the drain", missing)
	}
	return nil
}

// MayRemove returns an error if a node cannot be removed from the cluster now. A live node cannot
// be removed while it has replicas. A dead node cannot be removed if any range would lose its
// quorum or its data without that node.
func (v *View) MayRemove(id base.NodeID, now clock.Mono) error {
	if s := v.Status(now)[id]; v.Alive(id, now) {
		if !v.hasReplicas(id, s) {
			return nil
		}
		return fault.New(fault.Invalid, "cannot remove node %d: it is alive and has replicas of %d ranges",
			id, max(int(s.Ranges), len(v.Nodes[id].holds))).
			WithRemedy("drain it first: almanac cluster drain %d", id)
	}
	survives := func(r base.ReplicaDescriptor) bool { return r.Node != id && v.Alive(r.Node, now) && !v.Lost(r) }
	for _, d := range v.Catalogue.Ranges.All() {
		own, member := d.ReplicaOn(id)
		if !member || v.Catalogue.Deleting(catalogue.Deletion{Keyspace: d.Keyspace, Topic: d.Topic}) {
			continue
		}
		if d.Protocol == base.ProtocolChain {
			if own.Role == base.RoleServing && !slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
				return r.Role == base.RoleServing && survives(r)
			}) {
				return fault.New(fault.Invalid,
					"cannot remove node %d: no other live node is known to have all data of range %d", id, d.Range).
					WithRemedy("restart the node that you want to remove; if that is not possible, `almanac cluster " +
						"chains` shows how to recover without its data")
			}
			continue
		}
		var voters, others int
		for _, r := range d.Replicas {
			if r.Role == base.RoleLearner {
				continue
			}
			voters++
			if survives(r) {
				others++
			}
		}
		if others <= voters/2 {
			return fault.New(fault.Invalid,
				"cannot remove node %d: range %d would have no quorum, because only %d of its %d replicas are on "+
					"other live nodes",
				id, d.Range, others, voters).WithRemedy("restart this node, or other nodes that have replicas of the " +
				"range: almanac cluster ranges lists them")
		}
	}
	return nil
}
