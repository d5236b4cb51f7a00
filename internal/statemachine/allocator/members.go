package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Change asks the orderer of a range for other members.
type Change struct {
	Range base.RangeID
	To    base.NodeID // the orderer's node
	replication.Change
	Reason string
}

// Members returns the next step of each range that has too few replicas or too many, or some that
// should be elsewhere: their nodes are gone, drained or removed, or have more than others, or a
// user moves them. A step depends only on the range's state, so a new placement goes on where an
// earlier one stopped: new replicas come as learners, and once they have caught up, they take their
// places in one joint change. The range never has fewer voters meanwhile.
func (p *Pass) Members() []Change {
	if !p.Complete(p.now) {
		return nil
	}
	var changes []Change
	plan := func(ranges []visitedRange, next func(*base.RangeDescriptor, Replica) ([]base.ReplicaDescriptor, string)) {
		for _, d := range ranges {
			if d.leader.ConfigEpoch != d.ConfigEpoch {
				continue // nobody leads the range, or the catalogue is behind
			}
			if to, cause := next(d.RangeDescriptor, d.leader.Replica); to != nil {
				changes = append(changes, Change{
					d.Range, d.leader.node, replication.Change{Epoch: d.ConfigEpoch, Members: to}, cause,
				})
			}
		}
	}
	plan(p.busy, p.next)
	plan(p.steady, p.spread)
	return changes
}

// next returns the members that should follow those of a range, and why; nil if nothing is to do
// now.
func (p *Pass) next(d *base.RangeDescriptor, leader Replica) ([]base.ReplicaDescriptor, string) {
	if to, cause := p.withoutLost(d); to != nil {
		return to, cause
	}
	var stay, leave, learners []base.ReplicaDescriptor
	cause := ""
	move, moved := p.moves[d.Range], false
	for _, r := range d.Replicas {
		reason := p.leaveReason(d, r)
		switch {
		case r.Role.Joint():
			return nil, "" // the range ends that itself
		case r.Role == base.RoleLearner && reason != "":
			return without(d.Replicas, r), reason
		case r.Role == base.RoleLearner:
			learners = append(learners, r)
		case reason != "" || r.Node == move.From:
			leave, cause, moved = append(leave, r), reason, moved || reason == ""
		default:
			stay = append(stay, r)
		}
	}
	wanted := p.wanted(d)
	missing := max(0, wanted-len(stay))
	if n := len(learners); n > missing {
		return without(d.Replicas, learners[n-1]), "it has replicas enough"
	}
	if h, _ := p.movesTo(d); h != nil && moved && len(learners) == missing { // they came before the user's order
		return without(d.Replicas, learners[missing-1]), fmt.Sprintf("a user wants a replica on node %d instead", h.id)
	}
	if missing > len(learners) {
		h, moves := p.movesTo(d)
		if moves && h == nil {
			return nil, ""
		}
		if !moves {
			h = p.spare(d)
		}
		if h != nil {
			if cause == "" {
				cause = fmt.Sprintf("it has %d replicas of %d", len(stay), wanted)
			}
			p.arrive(h)
			return arriving(d, h), cause
		}
		if n := len(learners); len(leave) == 0 && n > 0 && (len(stay)+n)%2 == 0 {
			learners = learners[:n-1] // an even number of voters tolerates no more failures than one less
		}
	}
	for len(stay) > wanted {
		i := p.surplus(stay, leader)
		leave, cause = append(leave, stay[i]), fmt.Sprintf("it needs %d replicas only", wanted)
		stay = slices.Delete(stay, i, i+1)
	}
	if missing > 0 {
		leave = leave[:min(len(leave), len(learners))]
	}
	if len(leave)+len(learners) == 0 || !p.caughtUp(leader, learners...) {
		return nil, ""
	}
	if len(learners) > 0 {
		cause = "its new replicas are ready"
	}
	return joint(d, learners, leave), cause
}

// movesTo returns the node to which a user moves a replica of a range, if the node has none yet. It
// is nil while that node gets enough others.
func (p *Pass) movesTo(d *base.RangeDescriptor) (h *host, moves bool) {
	move := p.moves[d.Range]
	if _, there := d.ReplicaOn(move.To); move.From == 0 || there {
		return nil, false
	}
	if h = p.hosts[move.To]; !slices.Contains(p.spares, h) || !p.accepts(h, d) {
		return nil, true
	}
	return h, true
}

func without(list []base.ReplicaDescriptor, r base.ReplicaDescriptor) []base.ReplicaDescriptor {
	return slices.DeleteFunc(slices.Clone(list), func(o base.ReplicaDescriptor) bool { return o == r })
}

// joint returns the members of a range while some come and others leave.
func joint(d *base.RangeDescriptor, come, leave []base.ReplicaDescriptor) []base.ReplicaDescriptor {
	to := slices.Clone(d.Replicas)
	for i, r := range to {
		if slices.Contains(come, r) {
			to[i].Role = base.RoleIncoming
		} else if slices.Contains(leave, r) {
			to[i].Role = base.RoleOutgoing
		}
	}
	return to
}

// surplus chooses the replica that a range can best do without: one that is near to the others, on
// the node that has the most, and not the leader.
func (p *Pass) surplus(list []base.ReplicaDescriptor, leader Replica) (worst int) {
	hosts := make([]*host, len(list))
	for i, r := range list {
		hosts[i] = p.hosts[r.Node]
	}
	maxNearness := int64(-1)
	for i, h := range hosts {
		n := nearTo(h, hosts, h)
		if list[i].Replica != leader.Replica && (n > maxNearness || n == maxNearness && h.replicas > hosts[worst].replicas) {
			worst, maxNearness = i, n
		}
	}
	return worst
}

// caughtUp says whether replicas of a range live and are close behind their leader.
func (p *Pass) caughtUp(leader Replica, replicas ...base.ReplicaDescriptor) bool {
	return !slices.ContainsFunc(replicas, func(r base.ReplicaDescriptor) bool {
		h, is := p.hosts[r.Node], p.replica(r.Node, leader.Range)
		return h == nil || !h.alive || is.Replica != r.Replica || !caughtUp(is, leader)
	})
}

// Former says whether a node should destroy its replica because that has left its range. The
// members must all have applied that change: until then one of them may need the vote of the former
// one. A member that has not begun needs no vote.
func (v *View) Former(r Replica, now clock.Mono) bool {
	d := v.Catalogue.Range(r.Range)
	if d == nil || d.ConfigEpoch < r.ConfigEpoch ||
		slices.ContainsFunc(d.Replicas, func(m base.ReplicaDescriptor) bool {
			return m.Replica == r.Replica || m.Role.Joint()
		}) {
		return false
	}
	return !slices.ContainsFunc(d.Replicas, func(m base.ReplicaDescriptor) bool {
		if !v.Alive(m.Node, now) || m.Role != base.RoleVoter {
			return false
		}
		has := v.replica(m.Node, r.Range)
		began := has.Replica == 0 || has.Replica == m.Replica // else a former replica stands in the member's way
		return began && has.ConfigEpoch < d.ConfigEpoch
	})
}
