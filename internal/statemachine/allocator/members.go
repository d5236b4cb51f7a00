package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Change asks the leader of a Raft range to change the range's membership.
type Change struct {
	Range base.RangeID
	To    base.NodeID // the leader's node
	replication.Change
	Reason string
}

// Members returns the next membership change for each Raft range that needs one. A range needs a
// change if it has too few or too many replicas, or if a replica should move. A replica should move
// if a user requested it, or if its node is down, drained, removed or overloaded.
//
// A new replica starts as a learner. Once it has caught up, a single joint-consensus change
// promotes it and removes the old replica. The number of voters therefore never drops. Each step
// depends only on the range's current state, so a new placement leader resumes where the previous
// one stopped.
func (p *Pass) Members() []Change {
	if !p.Complete(p.now) {
		return nil
	}
	var changes []Change
	plan := func(ranges []visitedRange, next func(visitedRange) ([]base.ReplicaDescriptor, string)) {
		for _, d := range ranges {
			if d.leader.ConfigEpoch != d.ConfigEpoch {
				continue // the range has no leader, or its catalogue record is stale
			}
			if to, cause := next(d); to != nil {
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

// next returns the member list that a range should have next, and the reason for the change. The
// list is nil if there is nothing to do now.
func (p *Pass) next(s visitedRange) ([]base.ReplicaDescriptor, string) {
	d := s.RangeDescriptor
	leader := s.leader.Replica
	if to, cause := p.withoutLost(d); to != nil {
		return to, cause
	}
	var stay, leave, learners []base.ReplicaDescriptor
	cause := ""
	move := p.moves[d.Range]
	moved := false // whether a replica leaves only because of that move
	for _, r := range d.Replicas {
		reason := p.leaveReason(d, r)
		switch {
		case r.Role.Joint():
			return nil, "" // the range will exit the Raft joint configuration automatically
		case r.Role == base.RoleLearner && reason != "":
			return without(d.Replicas, r), reason
		case r.Role == base.RoleLearner && p.overfills(s, r):
			return without(d.Replicas, r), fmt.Sprintf("the disk of node %d has filled up", r.Node)
		case r.Role == base.RoleLearner:
			learners = append(learners, r)
		case reason != "" || r.Node == move.From:
			leave = append(leave, r)
			cause = reason
			if reason == "" {
				moved = true
			}
		default:
			stay = append(stay, r)
		}
	}
	wanted := p.wanted(d)
	missing := max(0, wanted-len(stay))
	if n := len(learners); n > missing {
		return without(d.Replicas, learners[n-1]), "it has enough replicas"
	}
	// A user has requested a move, but the range already has all the learners that it needs on
	// other nodes. Remove one of them, to make room for a learner on the requested node.
	enoughLearners := missing > 0 && len(learners) == missing
	if h, _ := p.movesTo(d); h != nil && moved && enoughLearners {
		return without(d.Replicas, learners[missing-1]), fmt.Sprintf("a user requested a replica on node %d instead",
			h.id)
	}
	if missing > len(learners) {
		h, moves := p.movesTo(d)
		if moves && h == nil {
			return nil, ""
		}
		if !moves {
			h = p.spare(d, p.spares)
		}
		if h != nil {
			if cause == "" {
				cause = fmt.Sprintf("it has %d of %d replicas", len(stay), wanted)
			}
			p.arrive(h, d)
			return arriving(d, h), cause
		}
		if n := len(learners); len(leave) == 0 && n > 0 && (len(stay)+n)%2 == 0 {
			// Leave one learner unpromoted, so that the number of voters stays odd. An even number
			// of voters would add no fault tolerance.
			learners = learners[:n-1]
		}
	}
	for len(stay) > wanted {
		i := p.surplus(d, stay, leader)
		leave = append(leave, stay[i])
		cause = fmt.Sprintf("it needs only %d replicas", wanted)
		stay = slices.Delete(stay, i, i+1)
	}
	if missing > 0 {
		// A voter leaves only in exchange for a learner, so the number of voters does not drop.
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

// movesTo checks whether the range has a pending move that still needs a new replica on its target
// node. If so, the result `moves` is true, and h is the target node. h is nil if that node cannot
// accept the replica now, for example because it is already receiving too many replicas.
func (p *Pass) movesTo(d *base.RangeDescriptor) (h *host, moves bool) {
	move := p.moves[d.Range]
	if _, there := d.ReplicaOn(move.To); move.From == 0 || there {
		return nil, false
	}
	h = p.hosts[move.To]
	if !slices.Contains(p.spares, h) || !p.accepts(h, d) || p.missingRoom(h, d.Range) > 0 {
		return nil, true
	}
	return h, true
}

func without(list []base.ReplicaDescriptor, r base.ReplicaDescriptor) []base.ReplicaDescriptor {
	return slices.DeleteFunc(slices.Clone(list), func(o base.ReplicaDescriptor) bool { return o == r })
}

// inJointConfiguration reports whether a range is in the middle of a joint-consensus change.
func inJointConfiguration(d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return r.Role.Joint() })
}

// joint returns the members of a Raft joint configuration. The configuration promotes the replicas
// in `come` to voters, and removes the replicas in `leave`.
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

// surplus chooses the replica to remove when a range has too many, and returns its index. It never
// picks the leader. It prefers the replica whose locality is most similar to the localities of the
// other replicas. In a tie, it picks the replica on the fullest node.
func (p *Pass) surplus(d *base.RangeDescriptor, list []base.ReplicaDescriptor, leader Replica) (worst int) {
	hosts := make([]*host, len(list))
	for i, r := range list {
		hosts[i] = p.hosts[r.Node]
	}
	maxNearness := int64(-1)
	for i, h := range hosts {
		if list[i].Replica == leader.Replica {
			continue
		}
		n := nearTo(h, hosts, h)
		fuller := n == maxNearness && hosts[worst].emptierThan(h, p.siblings(d))
		if n > maxNearness || fuller {
			worst = i
			maxNearness = n
		}
	}
	return worst
}

// caughtUp reports whether all the given replicas are on live nodes and close behind the leader.
func (p *Pass) caughtUp(leader Replica, replicas ...base.ReplicaDescriptor) bool {
	return !slices.ContainsFunc(replicas, func(r base.ReplicaDescriptor) bool {
		if h := p.hosts[r.Node]; h == nil || !h.alive {
			return true
		}
		is := p.replica(r.Node, leader.Range)
		return is.Replica != r.Replica || !caughtUp(is, leader)
	})
}

// Former reports whether r has been removed from its range and can now be destroyed. All live
// voters must first have applied the removal, because until then they may need r's vote.
//
// Former does not wait for a voter whose node still holds an older replica of the range, because
// that voter cannot be created yet.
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
		// If m's node reports a different replica ID, the node still holds an older replica of the
		// range. It cannot create m until that older replica is gone.
		began := has.Replica == 0 || has.Replica == m.Replica
		return began && has.ConfigEpoch < d.ConfigEpoch
	})
}
