package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Operator describes a running or queued placement task on one range, such as a replica move. It
// exists only for display to users: it is computed from the state of the range and its nodes, and
// is never stored. A range has at most one Operator, so the range ID identifies it.
type Operator struct {
	Range   base.RangeID
	Kind    string // one of the Kind constants, such as KindAdd
	Ordered bool   // true if a user requested this task, by moving a replica or draining a node
	Runs    bool   // false while the task is queued or waits for a node with capacity
	Step    int    // the current position in Steps, starting at 1
	Reason  string
	Percent int // progress of the current step; set only while data is being copied
}

// These are the kinds of operators (placement tasks).
const (
	KindAdd      = "add"      // add replicas
	KindReplace  = "replace"  // replace replicas on nodes that are leaving the cluster
	KindMove     = "move"     // move a replica to another node
	KindReduce   = "reduce"   // remove replicas beyond the desired count
	KindTransfer = "transfer" // transfer leadership to another replica
	KindMerge    = "merge"    // merge the range into its left neighbour
)

// Steps returns the names of the steps of this placement task, in order.
func (o *Operator) Steps() []string {
	switch o.Kind {
	case KindReduce:
		return []string{"change the members"}
	case KindMerge:
		return []string{"move the replicas", "freeze and merge"}
	case KindTransfer:
		return []string{"hand over"}
	}
	return []string{"add a replica", "copy the data", "change the members"}
}

// Operators returns the running and queued placement tasks, such as replica moves. It includes only
// ranges that this planning pass has visited.
func (p *Pass) Operators() (list []Operator) {
	for _, m := range p.Catalogue.Merges.All() {
		list = append(list, p.mergeOperator(m))
	}
	for _, d := range p.busy {
		if m := p.Catalogue.MergeOf(d.Range); m == nil || m.Right != d.Range {
			list = append(list, p.raftOperator(d.RangeDescriptor, d.leader.Replica))
		}
	}
	for _, d := range p.chains {
		if o := p.chainOperator(d.RangeDescriptor); o.Step > 0 {
			list = append(list, o)
		}
	}
	return list
}

// chainOperator describes the placement task that is adding or moving a replica of the chain d. If
// there is no such task, the result has Step 0.
func (p *Pass) chainOperator(d *base.RangeDescriptor) Operator {
	o := Operator{Range: d.Range, Kind: KindAdd, Ordered: d.Target > 0, Runs: true}
	serve := 0
	var has, all uint64 // the commit indexes of a syncing replica and of the chain
	for _, r := range d.Replicas {
		switch commit := p.replica(r.Node, d.Range).Commit; r.Role {
		case base.RoleServing:
			serve++
			all = max(all, commit)
		case base.RoleSyncing:
			o.Step = 2
			has = commit
		case base.RoleJoining:
			o.Step = 3
		}
	}
	if o.Step == 2 && all > 0 {
		o.Percent = int(min(has*100/all, 99))
	}
	o.Reason = fmt.Sprintf("it has %d of %d replicas", serve, p.wanted(d))
	if move, moves := p.moves[d.Range]; moves {
		o.Ordered = true
		o.Reason = p.moveReason(move)
		o.Step = max(o.Step, 1)
		if move.From != 0 {
			o.Kind = KindMove
		}
		if to, _ := d.ReplicaOn(move.To); to.Role == base.RoleServing {
			o.Step = 3
		}
	}
	return o
}

// moveReason returns the reason shown for a move that has a record in the catalogue.
func (v *View) moveReason(move catalogue.Move) string {
	if n := v.Nodes[move.From]; n != nil && n.pressure != noPressure {
		return fmt.Sprintf("the disk of node %d is %d %% full", move.From, n.Capacity.UsedPercent())
	}
	if d := v.Catalogue.Range(move.Range); d != nil && len(d.Replicas) == 1 && v.strayed(d, v.home()) {
		return fmt.Sprintf("a cluster of two nodes keeps its ranges with the system range, on node %d", move.To)
	}
	return requestReason(move)
}

// requestReason returns the reason shown for a move that a user requested.
func requestReason(move catalogue.Move) string {
	if move.Position > 0 {
		return fmt.Sprintf("a user requested that the replica on node %d take position %d", move.To, move.Position)
	}
	return fmt.Sprintf("a user requested a move from node %d to node %d", move.From, move.To)
}

func (p *Pass) raftOperator(d *base.RangeDescriptor, leader Replica) Operator {
	o := Operator{Range: d.Range, Kind: KindAdd, Step: 1}
	wanted := p.wanted(d)
	voters := 0
	left := "" // why a replica must leave
	for _, r := range d.Replicas {
		if reason := p.leaveReason(d, r); reason != "" {
			left = reason
			o.Ordered = o.Ordered || p.hosts[r.Node] == nil || p.drained(r.Node)
		}
		switch {
		case r.Role == base.RoleVoter:
			voters++
		case r.Role.Joint():
			o.Runs = true
			o.Step = 3
		case p.caughtUp(leader, r):
			o.Runs = true
			o.Step = max(o.Step, 3)
		default:
			o.Runs = true
			o.Step = 2
			if leader.Last > 0 {
				o.Percent = int(min(p.replica(r.Node, d.Range).Last*100/leader.Last, 99))
			}
		}
	}
	move, moves := p.moves[d.Range]
	o.Reason = fmt.Sprintf("it has %d of %d replicas", voters, wanted)
	switch {
	case left != "":
		o.Kind = KindReplace
		o.Reason = left
	case moves && move.From == 0:
		o.Kind = KindTransfer
		o.Reason = fmt.Sprintf("a user requested node %d as its leader", move.To)
		o.Ordered = true
		o.Runs = true
	case moves:
		o.Kind = KindMove
		o.Reason = fmt.Sprintf("its replicas are better distributed with one on node %d instead of node %d",
			move.To, move.From)
		// A rebalancing move has no record in the catalogue; countMove has inferred it.
		if p.Catalogue.Moves.Get(catalogue.MoveKey(d.Range)) != nil {
			o.Ordered = true
			o.Reason = p.moveReason(move)
		}
	case voters > wanted:
		o.Kind = KindReduce
		o.Reason = fmt.Sprintf("it needs only %d replicas", wanted)
	}
	o.Step = min(o.Step, len(o.Steps()))
	return o
}

// MayMove returns an error if a requested replica move or leadership transfer is not possible.
func (p *Pass) MayMove(m catalogue.Move) error {
	d := p.Catalogue.Range(m.Range)
	if d == nil {
		return fault.New(fault.NotFound, "there is no range %d", m.Range).WithRemedy("see `almanac cluster ranges`")
	}
	if d.Protocol == base.ProtocolChain && m.From == 0 {
		return fault.New(fault.Invalid,
			"cannot transfer leadership: range %d is a chain, and the leader of a chain is always its head",
			m.Range).OnRange(m.Range).
			WithRemedy("make the node the head of the chain instead: almanac cluster chain reorder")
	}
	if merge := p.Catalogue.MergeOf(m.Range); merge != nil {
		return fault.New(fault.Invalid, "range %d is being merged into range %d", merge.Right, merge.Left).
			OnRange(m.Range).WithRemedy("retry when `almanac cluster operators` no longer shows the merge")
	}
	to := p.hosts[m.To]
	if to == nil {
		return fault.New(fault.NotFound, "the cluster has no node %d", m.To).WithRemedy("see `almanac cluster nodes`")
	}
	var on []base.NodeID
	for _, r := range d.Replicas {
		on = append(on, r.Node)
	}
	problem := ""
	r, member := d.ReplicaOn(m.To)
	transferToDrained := m.From == 0 && p.drain(m.To) != nil
	switch {
	case m.From != 0 && !slices.Contains(on, m.From):
		problem = fmt.Sprintf("range %d has no replica on node %d", m.Range, m.From)
	case m.From != 0 && member:
		problem = fmt.Sprintf("range %d already has a replica on node %d", m.Range, m.To)
	case m.From == 0 && (!member || r.Role != base.RoleVoter):
		problem = fmt.Sprintf("node %d has no voting replica of range %d, so it cannot lead the range", m.To, m.Range)
	case !to.alive:
		problem = fmt.Sprintf("node %d is unreachable", m.To)
	case to.leaveReason != "" || transferToDrained:
		problem = fmt.Sprintf("node %d is drained", m.To)
	case m.From != 0 && !to.at.In(p.domains(d).In):
		problem = fmt.Sprintf("node %d is not in %s, where the replicas of range %d must be placed",
			m.To, p.domains(d).In, m.Range)
	case p.Nodes[m.To].Capacity.LowDisk():
		problem = fmt.Sprintf("node %d is low on disk space", m.To)
	case m.From != 0 && p.missingRoom(to, m.Range) > 0:
		problem = fmt.Sprintf("node %d has no room for range %d: about %d MiB are missing",
			m.To, m.Range, CeilMiB(p.missingRoom(to, m.Range)))
	default:
		return nil
	}
	return fault.New(fault.Invalid, "%s", problem).OnRange(m.Range).
		WithRemedy("the range is on nodes %v; `almanac cluster nodes` shows the state of each node", on)
}
