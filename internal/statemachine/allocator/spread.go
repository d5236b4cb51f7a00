package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Replicas are spread so that the sum of the squares of their numbers per node falls. A move from a
// node with a replicas to one with b changes it by 2(b-a+1), so each move that the planner makes
// improves it, and after a limited number of moves there is none left to make. All moves under way
// count as done. A move that brings the nodes of a range farther apart needs no other reason.

// spread returns the members of a range, with a new replica on a node where it is better off. Later
// looks see that replica and let it take the place of another.
func (p *Pass) spread(d *base.RangeDescriptor, _ Replica) ([]base.ReplicaDescriptor, string) {
	if len(p.spares) == 0 || p.Still || p.stayingNodes < 3 {
		return nil, ""
	}
	hosts, cause := p.voters(d), "its nodes can be farther apart"
	from, to := p.diversityMove(d, hosts)
	if to == nil && d.Range != base.SystemRange {
		if from, to = p.balanceMove(d, hosts); to != nil {
			cause = fmt.Sprintf("node %d has %d replicas, and node %d has %d", from.id, from.replicas, to.id, to.replicas)
		}
	}
	if to == nil {
		return nil, ""
	}
	from.replicas--
	p.arrive(to)
	return arriving(d, to), cause
}

// arriving returns the members of a range with a new replica on a node.
func arriving(d *base.RangeDescriptor, h *host) []base.ReplicaDescriptor {
	id := d.NextReplica
	if plant.On(plant.ReplicaReused) {
		for id = 1; slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
			return r.Replica == id
		}); id++ {
		}
	}
	return append(slices.Clone(d.Replicas),
		base.ReplicaDescriptor{Node: h.id, Instance: h.instance, Replica: id, Role: base.RoleLearner})
}

// unsteady says whether a member does not vote, or should leave or move anyway.
func (p *Pass) unsteady(d *base.RangeDescriptor) bool {
	_, moves := p.moves[d.Range]
	return moves || slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		return r.Role != base.RoleVoter || p.leaveReason(d, r) != ""
	})
}

// countMove counts a move that is under way as done: the replica that leaves does not count. A user
// ordered the move, or the planner began it. Then the range has a learner more than it needs, and
// that takes the place of a voter, if that improves something.
func (p *Pass) countMove(d *base.RangeDescriptor) {
	if m, ordered := p.moves[d.Range]; ordered {
		if _, member := d.ReplicaOn(m.From); member && p.hosts[m.From] != nil {
			p.hosts[m.From].replicas--
		}
		return
	}
	i := slices.IndexFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return r.Role == base.RoleLearner })
	if i < 0 || len(d.Replicas) != p.wanted(d)+1 {
		return
	}
	to := d.Replicas[i]
	if slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		return r != to && r.Role != base.RoleVoter || p.leaveReason(d, r) != ""
	}) {
		return
	}
	if from := p.voterToReplace(d, p.hosts[to.Node]); from != nil {
		from.replicas--
		p.moves[d.Range] = catalogue.Move{Range: d.Range, From: from.id, To: to.Node}
	}
}

// Ended returns the moves that users ordered and that are done, or cannot be done any more. Why is
// empty for those that are done.
func (p *Pass) Ended() (ended []catalogue.Move, cause []string) {
	if !p.Complete(p.now) {
		return nil, nil
	}
	for _, m := range p.Catalogue.Moves.All() {
		if over, reason := p.ended(m); over {
			ended, cause = append(ended, *m), append(cause, reason)
		}
	}
	return ended, cause
}

func (p *Pass) ended(m *catalogue.Move) (over bool, cause string) {
	d := p.Catalogue.Range(m.Range)
	if d == nil {
		return true, "the range does not exist any more"
	}
	to, there := d.ReplicaOn(m.To)
	_, stays := d.ReplicaOn(m.From)
	h := p.hosts[m.To]
	transfers := m.From == 0 && m.Position == 0
	switch {
	case transfers && p.Leader(m.Range, p.now) == m.To, m.From != 0 && !stays && there && to.Role.Settled(),
		m.Position > 0 && to.Role == base.RoleServing && positioned(d.Replicas, *m) == nil:
		return true, ""
	case h == nil || h.leaveReason != "" || transfers && !h.mayLead:
		return true, fmt.Sprintf("node %d cannot take it any more", m.To)
	case !stays && !there:
		return true, "its replicas are elsewhere now"
	}
	return false, ""
}
