package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// maxWakes limits the replicas that one heartbeat response wakes, so that the elections after the
// loss of a node leave time for the ranges that are in use.
const maxWakes = 256

// Wakes returns, by node, the sleeping replicas that must wake. A sleeping Raft group notices
// neither that it has lost its leader, nor that a member has come back.
func (p *Pass) Wakes() map[base.NodeID][]base.RangeID {
	wakes, informed := make(map[base.NodeID][]base.RangeID), p.Complete(p.now)
	for _, s := range slices.Concat(p.busy, p.steady) {
		for _, r := range p.reports.of(s.Range) {
			if !r.Asleep || !p.Alive(r.node, p.now) || p.inStep(s) {
				continue
			}
			if p.dirty[s.Range] = true; informed && len(wakes[r.node]) < maxWakes {
				wakes[r.node] = append(wakes[r.node], s.Range)
			}
		}
	}
	return wakes
}

// inStep reports whether a range has a leader and a quorum, and its members on live nodes have the
// leader's term and log. A leader without a quorum must step down, so that the loss is reported.
func (p *Pass) inStep(s visitedRange) bool {
	majority := 0
	for _, m := range s.Replicas {
		r, h := p.replica(m.Node, s.Range), p.hosts[m.Node]
		alive := h != nil && h.alive
		switch {
		case alive && (r.Term != s.leader.Term || r.Last != s.leader.Last):
			return false
		case m.Role.IsNewVoter() && alive:
			majority++
		case m.Role.IsNewVoter():
			majority--
		}
	}
	return s.leader.IsLeader && majority > 0
}
