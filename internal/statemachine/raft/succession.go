package raft

import "github.com/almanacdb/almanac/internal/core/base"

// Fast failover. Normally a follower detects a dead leader only by the election timeout, which is
// randomized to avoid split votes. If the host reports that the leader's process is gone
// (PeerGone), the followers skip that timeout. Each follower waits only for the end of its vote
// lease, the period after a leader's message in which it refuses to vote. The followers then forget
// the leader and campaign in order of replica ID.
//
// Vote leases and leader leases are not shortened, because the host's report may be wrong. If the
// leader is alive, its next message cancels the failover, and the replicas that receive the message
// do not vote.

// candidateSpacingTicks is the number of ticks that each candidate gets to win the election before
// the next candidate campaigns. It is longer than an election takes. It is also longer than the
// time by which the ticks of two replicas can be out of phase.
const candidateSpacingTicks = 2

// succession is a follower's plan for replacing a leader whose process is gone.
type succession struct {
	gone base.ReplicaID // the leader reported as gone; 0 if there is none
	wait int            // ticks until this replica campaigns; paused while it has promised a leader not to vote
}

// leaderGone handles a report that the process of replica id has exited. If that replica is the
// current leader, leaderGone starts a fast failover.
func (m *Machine) leaderGone(id base.ReplicaID) {
	if id == 0 || id != m.status.Leader || id == m.opts.Replica || id == m.succession.gone {
		return
	}
	m.succession.gone = id
	_, place := m.rounds.order(m.succession.gone, 0)
	m.succession.wait = place * candidateSpacingTicks
}

// order describes the order of candidates in a fast failover. All voters except the failed leader
// (gone) are candidates. They campaign in order of replica ID, wrapping around after the highest
// ID.
//
// The first result is the number of candidates. The second is how many of them campaign after the
// replica `after` and before this replica. If `after` is 0, that is the number of candidates with a
// lower ID than this replica.
func (r *rounds) order(gone, after base.ReplicaID) (candidates, between int) {
	for v := range r.voters.IDs() {
		switch id := base.ReplicaID(v); {
		case id == gone:
			continue
		case after < r.self && after < id && id < r.self, after > r.self && (id > after || id < r.self):
			between++
		}
		candidates++
	}
	return candidates, between
}

// succeed campaigns when this replica is next in the failover order. It runs on every tick.
func (m *Machine) succeed() {
	s := &m.succession
	switch {
	case s.gone == 0 || m.voteLeaseActive():
	case m.status.Leader != 0 && m.status.Leader != s.gone:
		*s = succession{}
	case s.wait > 0:
		m.forgetLeader()
		s.wait--
	default:
		m.forgetLeader()
		// If this campaign fails, let every other candidate campaign before this replica retries.
		// Also add this replica's rank in the failover order to the delay. Two replicas that
		// campaigned simultaneously then retry at different times.
		candidates, place := m.rounds.order(m.succession.gone, 0)
		s.wait = candidates*candidateSpacingTicks + place
		m.campaign()
	}
}

// yield postpones this replica's campaign because another replica is already campaigning. The delay
// gives that replica time to win. It also leaves time for every candidate that comes after that
// replica and before this one in the failover order.
func (m *Machine) yield(to base.ReplicaID) {
	if s := &m.succession; s.gone != 0 {
		_, between := m.rounds.order(s.gone, to)
		s.wait = max(s.wait, (1+between)*candidateSpacingTicks)
	}
}

// forgetLeader makes the Raft library forget a leader whose process has exited. It does so only
// after the end of this replica's vote lease, the period in which the replica has promised the
// leader not to vote. Without this call, the library would ignore vote requests for several more
// ticks.
func (m *Machine) forgetLeader() {
	if s := &m.succession; s.gone != 0 && s.gone == m.status.Leader && !m.voteLeaseActive() {
		_ = m.node.ForgetLeader() // fails only if the Raft library's lease-based reads are on, and they never are
		m.observe()
	}
}
