package raft

import "github.com/almanacdb/almanac/internal/core/base"

// Fast failover. Normally a follower detects a dead leader only by the election timeout, which is
// randomized to avoid split votes. If the host reports that the leader's process is gone
// (PeerGone), the followers skip that timeout. They forget the leader and campaign in replica ID
// order as soon as their vote leases have expired.
//
// Vote leases and leader leases are not shortened, because the host's report may be wrong. If the
// leader is alive, its next message cancels the failover. Replicas that have recently received a
// message from the leader do not vote.

// candidateSpacingTicks is the number of ticks that each candidate gets to win the election before
// the next candidate campaigns. It exceeds both the duration of an election and the offset between
// the ticks of two replicas.
const candidateSpacingTicks = 2

// succession is a follower's plan for replacing a leader whose process is gone.
type succession struct {
	gone base.ReplicaID // the leader reported as gone; 0 if there is none
	wait int            // ticks until this replica campaigns; counts down only while no vote lease is active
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

// order returns the number of candidates in a fast failover, which are all voters except the failed
// leader (gone). It also returns how many candidates come between the replica `after` and this
// replica, in cyclic ID order. If `after` is 0, it counts the candidates with a lower ID than this
// replica.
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
		// Let every other candidate campaign before this replica retries. Each replica also adds
		// its own rank in the failover order, so that two replicas that campaigned simultaneously
		// do not collide again.
		candidates, place := m.rounds.order(m.succession.gone, 0)
		s.wait = candidates*candidateSpacingTicks + place
		m.campaign()
	}
}

// yield postpones this replica's campaign because another replica is campaigning. The delay leaves
// time for that candidate, and for the candidates between that candidate and this replica in the
// failover order.
func (m *Machine) yield(to base.ReplicaID) {
	if s := &m.succession; s.gone != 0 {
		_, between := m.rounds.order(s.gone, to)
		s.wait = max(s.wait, (1+between)*candidateSpacingTicks)
	}
}

// forgetLeader makes the Raft library forget a leader whose process has exited, once this replica's
// vote lease has expired. Otherwise the library would ignore vote requests for several more ticks.
func (m *Machine) forgetLeader() {
	if s := &m.succession; s.gone != 0 && s.gone == m.status.Leader && !m.voteLeaseActive() {
		_ = m.node.ForgetLeader() // fails only with the library's lease-based reads, which are not used
		m.observe()
	}
}
