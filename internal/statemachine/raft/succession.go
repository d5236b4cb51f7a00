package raft

import "github.com/almanacdb/almanac/internal/core/base"

// This file implements fast failover. Normally a follower detects a dead leader only by the
// election timeout, which is randomized to avoid split votes. The followers skip that timeout if
// their node reports that the leader's process is gone (PeerGone).
//
// A follower still waits for its vote lease to end. The vote lease is the period after each message
// from the leader during which the follower refuses to vote. The followers then forget the leader
// and campaign in order of replica ID.
//
// Vote leases and leader leases are never shortened, because the report could be wrong. If the
// leader is alive, its next message cancels the failover, and the replicas that receive the message
// do not vote.

// candidateSpacingTicks is how many ticks each candidate gets to win the election before the next
// candidate campaigns. It must exceed both the duration of an election and the offset between two
// replicas' tick timers.
const candidateSpacingTicks = 2

// succession is a follower's plan for replacing a leader whose process is gone.
type succession struct {
	gone base.ReplicaID // the leader reported as gone; 0 if there is none
	wait int            // ticks left until this replica campaigns; the countdown pauses during its vote lease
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

// order computes this replica's turn in a fast failover. Every voter except the failed leader,
// `gone`, is a candidate. The candidates campaign in order of replica ID, wrapping around after the
// highest ID.
//
// The first result is the number of candidates. The second result counts the candidates whose turn
// lies strictly between that of the replica `after` and that of this replica. If `after` is 0, it
// counts the candidates with a lower ID than this replica.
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
		// Set the delay before this replica's next campaign, in case this one fails. The delay
		// gives every other candidate a turn first. It also grows with this replica's rank in the
		// failover order, so that two replicas that campaigned simultaneously retry at different
		// times.
		candidates, place := m.rounds.order(m.succession.gone, 0)
		s.wait = candidates*candidateSpacingTicks + place
		m.campaign()
	}
}

// yield postpones this replica's campaign, because the replica `to` is already campaigning. The
// delay gives that replica time to win. If other candidates come between the two in the failover
// order, the delay includes time for each of them too.
func (m *Machine) yield(to base.ReplicaID) {
	if s := &m.succession; s.gone != 0 {
		_, between := m.rounds.order(s.gone, to)
		s.wait = max(s.wait, (1+between)*candidateSpacingTicks)
	}
}

// forgetLeader makes the Raft library forget a leader whose process has exited. Otherwise the
// library would ignore vote requests for several more ticks. forgetLeader does nothing during the
// vote lease, the period for which this replica has promised the leader not to vote.
func (m *Machine) forgetLeader() {
	if s := &m.succession; s.gone != 0 && s.gone == m.status.Leader && !m.voteLeaseActive() {
		// can fail only with the Raft library's lease-based reads, which Almanac never enables
		_ = m.node.ForgetLeader()
		m.observe()
	}
}
