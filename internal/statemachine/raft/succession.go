package raft

import "github.com/almanacdb/almanac/internal/core/base"

// Fast failover. Normally a follower detects a dead leader only by the election timeout, which is
// randomized to avoid split votes. If the host reports that the leader's process is gone
// (PeerGone), the followers skip that timeout. They forget the leader and campaign in replica ID
// order as soon as their vote leases have expired.
//
// Vote leases and leader leases are not shortened, because the host may be wrong. A live leader
// cancels the failover with its next message, and replicas that have recently received one do not
// vote.

// candidateSpacingTicks is the time that one candidate gets before the next in order campaigns. It
// is longer than an election, and than the offset between the ticks of two replicas.
const candidateSpacingTicks = 2

// succession is a follower's plan for replacing a leader whose process is gone.
type succession struct {
	gone base.ReplicaID // the leader reported as gone; 0 if there is none
	wait int            // ticks until this replica campaigns; counts down only while no vote lease is active
}

// leaderGone starts a fast failover if id, whose process is reported gone, is the current leader.
func (m *Machine) leaderGone(id base.ReplicaID) {
	if id == 0 || id != m.status.Leader || id == m.opts.Replica || id == m.succession.gone {
		return
	}
	m.succession.gone = id
	_, place := m.rounds.order(m.succession.gone, 0)
	m.succession.wait = place * candidateSpacingTicks
}

// order returns the number of voters other than gone, and how many of them come between after and
// this replica in cyclic ID order. If after is 0, it counts those that come before this replica.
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
		// Let every other candidate campaign before this one retries. Adding the position keeps two
		// replicas that collided from colliding again.
		candidates, place := m.rounds.order(m.succession.gone, 0)
		s.wait = candidates*candidateSpacingTicks + place
		m.campaign()
	}
}

// yield postpones this replica's campaign when another replica (to) is campaigning. It leaves time
// for that candidate, and for those between it and this replica in the failover order.
func (m *Machine) yield(to base.ReplicaID) {
	if s := &m.succession; s.gone != 0 {
		_, between := m.rounds.order(s.gone, to)
		s.wait = max(s.wait, (1+between)*candidateSpacingTicks)
	}
}

// forgetLeader makes upstream forget a leader that is gone, once the vote lease has expired.
// Otherwise upstream would ignore vote requests for several more ticks.
func (m *Machine) forgetLeader() {
	if s := &m.succession; s.gone != 0 && s.gone == m.status.Leader && !m.voteLeaseActive() {
		_ = m.node.ForgetLeader() // fails only with upstream's lease-based reads, which are not used
		m.observe()
	}
}
