package raft

import "github.com/almanacdb/almanac/internal/core/base"

// Succession. Only silence tells a follower that its leader died and is not merely slow. The
// follower waits a random time on top, so that followers do not stand against each other. If its
// host says that the leader's process is gone, it need not guess: it forgets the leader and
// stands as soon as its promise has run out, in the order of replica ids. Promises and leases
// last as long as ever, because the host may be wrong: a leader that is alive corrects that with
// its next message, and replicas that heard from it lately help nobody.

// candidateSpacingTicks is how long a replica that stands has until the next one in order does: longer
// than an election takes, and than the ticks of two replicas lie apart.
const candidateSpacingTicks = 2

// succession is a follower's plan for replacing a leader whose process is gone.
type succession struct {
	gone base.ReplicaID // 0: nothing is known
	wait int            // ticks until this replica stands, counted while nothing binds it
}

// leaderGone notes that the process of a replica no longer runs, if that replica leads.
func (m *Machine) leaderGone(id base.ReplicaID) {
	if id == 0 || id != m.status.Leader || id == m.opts.Replica || id == m.succession.gone {
		return
	}
	m.succession.gone = id
	_, place := m.rounds.order(m.succession.gone, 0)
	m.succession.wait = place * candidateSpacingTicks
}

// order returns how many voters may succeed the leader that is gone, and how many of them
// stand between after and this one; after 0: before this one.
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

// succeed stands for election when it is this replica's turn. It runs with every tick.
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
		// All others have their turn before this one's next. Two that stood at the same
		// time do not do so again.
		candidates, place := m.rounds.order(m.succession.gone, 0)
		s.wait = candidates*candidateSpacingTicks + place
		m.campaign()
	}
}

// yield leaves time to another replica that stands, and to those between it and this one.
func (m *Machine) yield(to base.ReplicaID) {
	if s := &m.succession; s.gone != 0 {
		_, between := m.rounds.order(s.gone, to)
		s.wait = max(s.wait, (1+between)*candidateSpacingTicks)
	}
}

// forgetLeader makes upstream believe that there is no leader, if the leader is gone and
// nothing binds this replica; else upstream would help nobody for some ticks more.
func (m *Machine) forgetLeader() {
	if s := &m.succession; s.gone != 0 && s.gone == m.status.Leader && !m.voteLeaseActive() {
		_ = m.node.ForgetLeader() // never fails without upstream's lease reads
		m.observe()
	}
}
