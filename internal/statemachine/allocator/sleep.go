package allocator

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// maxWakes limits the ranges that one pass wakes in the whole cluster. A woken range exchanges
// heartbeats for seconds, and those after the loss of a zone must leave time for the ranges that
// are in use.
const maxWakes = 64

// Wakes returns, by node, the sleeping replicas that must wake. A sleeping Raft group notices
// neither that it has lost its leader, nor that a member has come back.
//
// The ranges take turns by ID, so that those that need waking again and again starve no others.
func (p *Pass) Wakes() map[base.NodeID][]base.RangeID {
	sleeps := func(r report) bool { return r.Asleep && p.Alive(r.node, p.now) }
	var due []base.RangeID
	for s := range each(p.busy, p.steady) {
		if slices.ContainsFunc(p.reports.of(s.Range), sleeps) && !p.inStep(s) {
			p.dirty[s.Range] = true
			due = append(due, s.Range)
		}
	}
	if !p.Complete(p.now) {
		return nil
	}
	slices.Sort(due)
	first, _ := slices.BinarySearch(due, p.lastWoken+1)
	wakes := make(map[base.NodeID][]base.RangeID)
	for i := range min(len(due), maxWakes) {
		p.lastWoken = due[(first+i)%len(due)]
		for _, r := range p.reports.of(p.lastWoken) {
			if sleeps(r) {
				wakes[r.node] = append(wakes[r.node], r.Range)
			}
		}
	}
	return wakes
}

// inStep reports whether a range has a leader and a quorum, and its members on live nodes have the
// leader's term, log and commit index. A leader without a quorum must step down, so that the loss
// is reported.
func (p *Pass) inStep(s visitedRange) bool {
	blocked := p.blockedMembers(s.RangeDescriptor)
	if slices.Contains(blocked, s.leader.node) {
		return false
	}
	majority := 0
	for _, m := range s.Replicas {
		r := p.replica(m.Node, s.Range)
		h := p.hosts[m.Node]
		alive := h != nil && h.alive && !slices.Contains(blocked, m.Node)
		// A follower that has missed only the commit index would sleep with an unapplied entry.
		caughtUp := r.Term == s.leader.Term && r.Last == s.leader.Last && r.Commit == s.leader.Commit
		switch {
		case alive && !caughtUp:
			return false
		case m.Role.IsNewVoter() && alive:
			majority++
		case m.Role.IsNewVoter():
			majority--
		}
	}
	return s.leader.IsLeader && majority > 0
}
