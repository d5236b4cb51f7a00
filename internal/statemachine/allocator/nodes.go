package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// State says how a node is, or what a user ordered for it. Users see these words.
type State string

const (
	Joining  State = "joining"  // it has an id, and has not reported yet
	Up       State = "up"       // it reports
	Suspect  State = "suspect"  // it has been silent for longer than DeadAfter
	Down     State = "down"     // it has been silent for longer than DownAfter, so others take over its replicas
	Draining State = "draining" // others take over what it has, and it serves until they do
	Drained  State = "drained"  // others have taken over what it had
	Removed  State = "removed"  // it is no member of the cluster any more
)

// Status is what users see of a node.
type Status struct {
	State    State
	Ranges   uint32 // that have the node among their members
	Learners uint32 // ranges among them that are still sending their data there
	Leaders  uint32 // ranges that it orders
	Heads    uint32 // chains whose writes enter there
	Tails    uint32 // chains whose writes it commits
	Replicas uint32 // that it has reported, perhaps of ranges that they have left already
	Bytes    uint64 // of these replicas
}

// Status returns the status of every node in the catalogue.
func (v *View) Status(now clock.Mono) map[base.NodeID]Status {
	status := make(map[base.NodeID]Status)
	for _, d := range v.Catalogue.Nodes.All() {
		t := v.tallies[d.Node]
		s := Status{
			Ranges: uint32(t.replicas), Learners: uint32(t.learners), Heads: uint32(t.heads), Tails: uint32(t.tails),
		}
		if n := v.Nodes[d.Node]; n != nil {
			s.Replicas, s.Bytes = uint32(len(n.holds)), n.bytes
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
	switch {
	case drain != nil && (s.Leaders > 0 || v.hasReplicas(d.Node, s) && !drain.OnlyLeaders):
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

// hasReplicas says whether a node has replicas, perhaps of ranges that they have left already.
func (v *View) hasReplicas(id base.NodeID, s Status) bool {
	n := v.Nodes[id]
	return s.Ranges > 0 || n != nil && len(n.holds) > 0
}

// drained says whether other nodes should take over the replicas of a node.
func (v *View) drained(id base.NodeID) bool {
	d := v.drain(id)
	return d != nil && !d.OnlyLeaders
}

// drain returns the order that a node gives away what it has, or nil.
func (v *View) drain(id base.NodeID) *catalogue.Drain {
	return v.Catalogue.Drains.Get(catalogue.DrainKey(id))
}

// gone says whether other nodes take over the replicas of a node, because it has been silent for
// long, or because a new node has its address.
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

// mayLead says whether a node may get the leadership of ranges.
func (v *View) mayLead(id base.NodeID, now clock.Mono) bool {
	return v.Alive(id, now) && !v.Nodes[id].Stopping && !v.Nodes[id].Capacity.Scarce() && v.drain(id) == nil
}

// MayDrain says why other nodes cannot take over what a node has; nil if they can.
func (v *View) MayDrain(drain catalogue.Drain, now clock.Mono) error {
	others := make(map[string]int) // by the label that they have
	for _, id := range v.alive(now) {
		if n := v.Catalogue.Nodes.Get(catalogue.NodeKey(id)); n != nil && id != drain.Node && !v.drained(id) {
			for _, label := range append(n.Locality.Labels(), "") {
				others[label]++
			}
		}
	}
	missing, where, in := 0, base.RangeID(0), ""
	p := v.Pass(now)
	for _, d := range v.Catalogue.Ranges.All() {
		if r, member := d.ReplicaOn(drain.Node); !member || r.Role == base.RoleLearner {
			continue
		}
		if drain.OnlyLeaders && len(d.Replicas) == 1 {
			return fault.New(fault.Invalid, "range %d has its only replica on node %d, so nobody else can lead it",
				d.Range, drain.Node).
				WithRemedy("drain the node without --leaders, or add nodes until there are three")
		}
		n := p.wanted(d)
		if d.Range == base.SystemRange {
			n = min(n, 3) // its fourth and fifth replica are there if nodes are
		}
		if label := v.domains(d).In; n-others[label] > missing {
			missing, where, in = n-others[label], d.Range, label
		}
	}
	if missing > 0 && in != "" && !drain.OnlyLeaders {
		return fault.New(fault.Invalid,
			"no other node can take over the replicas of node %d: range %d needs %d more living nodes in %s",
			drain.Node, where, missing, in).
			WithRemedy("start %d more with --join and with %s in their --locality, then drain this one", missing, in)
	}
	if missing > 0 && !drain.OnlyLeaders {
		return fault.New(fault.Invalid,
			"no other node can take over the replicas of node %d: range %d needs %d more living nodes",
			drain.Node, where, missing).
			WithRemedy("start %d more with --join, then drain this one", missing)
	}
	return nil
}

// MayRemove says why a node cannot leave the cluster now; nil if it can.
func (v *View) MayRemove(id base.NodeID, now clock.Mono) error {
	if s := v.Status(now)[id]; v.Alive(id, now) {
		if !v.hasReplicas(id, s) {
			return nil
		}
		return fault.New(fault.Invalid, "node %d is alive and has replicas of %d ranges",
			id, max(int(s.Ranges), len(v.Nodes[id].holds))).
			WithRemedy("drain it first: almanac cluster drain %d", id)
	}
	for _, d := range v.Catalogue.Ranges.All() {
		own, member := d.ReplicaOn(id)
		if !member || v.Catalogue.Deleting(catalogue.Deletion{Keyspace: d.Keyspace, Topic: d.Topic}) {
			continue
		}
		if d.Protocol == base.ProtocolChain {
			if own.Role == base.RoleServing && !slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
				return r.Role == base.RoleServing && r.Node != id && v.Alive(r.Node, now) && !v.Lost(r)
			}) {
				return fault.New(fault.Invalid, "only node %d surely has all data of range %d", id, d.Range).
					WithRemedy("start the node again; almanac cluster chains says how to go on without its data")
			}
			continue
		}
		voters, others := 0, 0
		for _, r := range d.Replicas {
			if r.Role == base.RoleLearner {
				continue
			}
			if voters++; r.Node != id && v.Alive(r.Node, now) && !v.Lost(r) {
				others++
			}
		}
		if others <= voters/2 {
			return fault.New(fault.Invalid,
				"node %d has a replica that range %d needs: only %d of its %d replicas are on other living nodes",
				id, d.Range, others, voters).WithRemedy("start the node again, or others that have replicas of the " +
				"range: almanac cluster ranges lists them")
		}
	}
	return nil
}
