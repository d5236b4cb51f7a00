package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// spread starts a rebalancing move if one is worthwhile. It returns the range's new replica list,
// which adds a learner on a better node. The second result is the reason for the move. A later
// planning pass promotes the learner and removes one voter.
func (p *Pass) spread(s visitedRange) ([]base.ReplicaDescriptor, string) {
	d := s.RangeDescriptor
	mayRebalance := len(p.spares) > 0 && p.balances() && p.stayingNodes >= 3
	if !mayRebalance || p.Catalogue.MergeOf(d.Range) != nil {
		return nil, ""
	}
	hosts := p.voters(d)
	cause := "its replicas can be spread over more failure domains"
	from, to := p.diversityMove(s, hosts)
	if to == nil && d.Range != base.SystemRange {
		from, to = p.balanceMove(s, hosts)
		if to != nil {
			cause = balanceReason(s.siblings, from, to)
		}
	}
	if to == nil {
		return nil, ""
	}
	p.depart(from, d)
	p.arrive(to, d)
	return arriving(d, to), cause
}

func balanceReason(t *ownerTally, from, to *host) string {
	if replicaGap(t, from, to).own > 1 {
		return fmt.Sprintf("node %d has %d replicas of its keyspace or topic, and node %d has %d",
			from.id, from.share(t).replicas, to.id, to.share(t).replicas)
	}
	return fmt.Sprintf("node %d has %d replicas, and node %d has %d", from.id, from.replicas, to.id, to.replicas)
}

// arriving returns the replica list of range d, extended with a new learner on node h.
func arriving(d *base.RangeDescriptor, h *host) []base.ReplicaDescriptor {
	return append(slices.Clone(d.Replicas),
		base.ReplicaDescriptor{Node: h.id, Instance: h.instance, Replica: d.NextReplica, Role: base.RoleLearner})
}

// unsteady reports whether a range has a pending move, a member that is not a voter, or a member
// that should be removed.
func (p *Pass) unsteady(d *base.RangeDescriptor) bool {
	_, moves := p.moves[d.Range]
	return moves || slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		return r.Role != base.RoleVoter || p.leaveReason(d, r) != ""
	})
}

// countMove makes the nodes' replica counts anticipate a move of range d that is still in progress.
// It subtracts one replica from the move's source node.
//
// If a user requested the move, a catalogue record names the source node. A rebalancing move has no
// such record, and shows up only as an extra learner. In that case the source is the voter whose
// replacement would improve failure-domain diversity or balance. In its last step, the source
// is an outgoing voter.
func (p *Pass) countMove(d *base.RangeDescriptor) {
	if m, ordered := p.moves[d.Range]; ordered {
		if _, member := d.ReplicaOn(m.From); member && p.hosts[m.From] != nil {
			p.depart(p.hosts[m.From], d)
		}
		return
	}
	for _, r := range d.Replicas {
		if h := p.hosts[r.Node]; h != nil && r.Role == base.RoleOutgoing {
			p.depart(h, d)
		}
	}
	i := slices.IndexFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return r.Role == base.RoleLearner })
	if i < 0 || len(d.Replicas) != p.wanted(d)+1 {
		return
	}
	to := d.Replicas[i]
	if slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		otherNonVoter := r != to && r.Role != base.RoleVoter
		return otherNonVoter || p.leaveReason(d, r) != ""
	}) {
		return
	}
	if from := p.voterToReplace(d, p.hosts[to.Node]); from != nil {
		p.depart(from, d)
		p.moves[d.Range] = catalogue.Move{Range: d.Range, From: from.id, To: to.Node}
	}
}

// Ended returns the user-requested moves that have completed or become impossible. The second
// result has one string per move. The string explains why the move is impossible, and is empty if
// the move completed.
func (p *Pass) Ended() (ended []catalogue.Move, cause []string) {
	if !p.Complete(p.now) {
		return nil, nil
	}
	for _, m := range p.Catalogue.Moves.All() {
		if over, reason := p.ended(m); over {
			ended = append(ended, *m)
			cause = append(cause, reason)
		}
	}
	return ended, cause
}

func (p *Pass) ended(m *catalogue.Move) (over bool, cause string) {
	d := p.Catalogue.Range(m.Range)
	if d == nil {
		return true, "the range no longer exists"
	}
	to, there := d.ReplicaOn(m.To)
	_, stays := d.ReplicaOn(m.From)
	h := p.hosts[m.To]
	transfers := m.From == 0 && m.Position == 0
	transferred := transfers && p.Leader(m.Range, p.now) == m.To
	arrived := there && to.Role.Settled()
	relocated := m.From != 0 && !stays && arrived
	inPosition := m.Position > 0 && to.Role == base.RoleServing && positioned(d.Replicas, *m) == nil
	cannotLead := transfers && h != nil && !h.mayLead
	stillCopying := m.From != 0 && !to.Role.Settled()
	switch {
	case transferred || relocated || inPosition:
		return true, ""
	case h == nil || h.leaveReason != "" || cannotLead:
		return true, fmt.Sprintf("node %d is no longer an eligible target", m.To)
	case stillCopying && h.alive && p.Nodes[m.To].Capacity.LowDisk():
		return true, noSpace(m.To)
	case stays && arrived && p.chainNeedsAllReplicas(d):
		return true, fmt.Sprintf("no other node can replace the replica on node %d", m.From)
	case !stays && !there:
		return true, "neither the source nor the target node has a replica of the range"
	}
	return false, ""
}

// chainNeedsAllReplicas reports whether d is a chain that can neither lose a replica nor get
// another one. That happens if the target of a move has only filled a gap.
func (p *Pass) chainNeedsAllReplicas(d *base.RangeDescriptor) bool {
	if d.Protocol != base.ProtocolChain || len(d.Replicas) > p.wanted(d) {
		return false
	}
	return !slices.ContainsFunc(p.usable, func(h *host) bool {
		_, member := d.ReplicaOn(h.id)
		return !member
	})
}
