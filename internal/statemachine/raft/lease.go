package raft

import (
	"cmp"
	"math"
	"slices"
	"time"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/quorum"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Leader leases. The leader tags each round of appends or heartbeats with its monotonic send time.
// A follower that handles a round grants a vote lease, which is a promise not to help elect another
// leader for voteLeaseDuration. During that time, the follower grants no votes or pre-votes, and
// does not win a pre-vote itself. The follower's responses echo the latest round that it has
// handled in the term.
//
// If a quorum has echoed a round, each member of that quorum started a vote lease after the round
// was sent. Any two quorums overlap, so no other leader can be elected until the send time plus
// voteLeaseDuration. The leader's lease ends somewhat earlier than that.
//
// The vote lease is measured in monotonic time, not in the Raft library's ticks. The library's own
// protection is not enough, because the library forgets its leader whenever it sees a higher term.
// Only votes for a leadership transfer bypass the vote lease, since the old leader has dropped its
// lease first. A restarted replica does not remember its vote leases, so it acts as if it had just
// granted one.

// leaseDuration returns the length of a leader lease. It is 10 % shorter than the followers' vote
// leases, so it tolerates clock drift of up to 10 %.
func leaseDuration(tick time.Duration, electionTicks int) time.Duration {
	return voteLeaseDuration(tick, electionTicks) / 10 * 9
}

// voteLeaseDuration returns how long a follower promises not to help elect another leader. The
// duration is one tick less than the election timeout. It therefore never delays an election,
// wherever between two ticks the promise starts.
func voteLeaseDuration(tick time.Duration, electionTicks int) time.Duration {
	return time.Duration(electionTicks-1) * tick
}

// rounds tracks the heartbeat rounds of one term, on which leader leases are based. A follower uses
// only the field `handled`. The leader uses the other fields.
type rounds struct {
	self   base.ReplicaID
	voters quorum.JointConfig

	sent        clock.Mono                    // send time of the latest round in this term
	begun       clock.Mono                    // when Confirm last started a round; 0 if not in this term
	echoed      map[base.ReplicaID]clock.Mono // the latest round echoed by each replica
	quorum      clock.Mono                    // the latest round echoed by a quorum
	transferred bool                          // a leadership transfer was started in this term
	declined    map[base.ReplicaID]bool       // replicas whose latest response declined leadership

	handled clock.Mono // the latest round received from this term's leader
}

// always is the round that a leader counts as its own acknowledgement. It is later than every real
// round, so the leader counts toward the quorum of each round.
const always = clock.Mono(math.MaxInt64)

// reset clears the rounds for a new term, or for a configuration installed from a snapshot.
func (r *rounds) reset(voters quorum.JointConfig) {
	*r = rounds{self: r.self, voters: voters, echoed: r.echoed, declined: r.declined}
	clear(r.echoed)
	clear(r.declined)
	r.count()
}

// change switches to a new set of voters. Vote leases already granted still count, including those
// granted by learners.
func (r *rounds) change(voters quorum.JointConfig) {
	r.voters = voters
	r.count()
}

// echo records that a replica has echoed the round sent at sentAt.
func (r *rounds) echo(from base.ReplicaID, sentAt clock.Mono) {
	if sentAt > r.echoed[from] {
		r.echoed[from] = sentAt
		r.count()
	}
}

// setDeclined records whether a replica currently declines to take over leadership.
func (r *rounds) setDeclined(from base.ReplicaID, declines bool) {
	switch {
	case declines:
		r.declined[from] = true
	case len(r.declined) > 0:
		delete(r.declined, from)
	}
}

func (r *rounds) count() {
	if len(r.voters[0]) == 0 {
		r.quorum = 0
		return
	}
	r.quorum = clock.Mono(r.voters.CommittedIndex(r))
}

func (r *rounds) soleVoter() bool {
	_, self := r.voters[0][uint64(r.self)]
	return self && len(r.voters[0]) == 1 && len(r.voters[1]) == 0
}

// AckedIndex implements quorum.AckedIndexer. It presents echoed send times as log indexes, so that
// the Raft library's commit calculation yields the latest round echoed by a quorum.
func (r *rounds) AckedIndex(id uint64) (quorum.Index, bool) {
	if base.ReplicaID(id) == r.self {
		return quorum.Index(always), true
	}
	sentAt, ok := r.echoed[base.ReplicaID(id)]
	return quorum.Index(sentAt), ok
}

// leaseUntil returns when this leader's lease expires, or 0 if it holds none. A sole voter needs no
// acknowledgements, so its lease starts at the latest time passed to the Machine.
func (m *Machine) leaseUntil() clock.Mono {
	switch {
	case !m.status.IsLeader || m.rounds.transferred || m.rounds.quorum == 0:
		return 0
	case m.rounds.quorum == always:
		return m.now.Add(m.voteLease.leaderLease)
	}
	return m.rounds.quorum.Add(m.voteLease.leaderLease)
}

// leased reports whether this replica holds a valid leader lease, so that no other replica can be
// the leader.
func (m *Machine) leased() bool {
	return m.now < m.leaseUntil() && m.opts.Steady.Since(m.rounds.quorum)
}

// Confirm reports whether this replica was certainly the leader at some instant at or after the
// time since. The evidence is either the leader lease or a heartbeat round that was sent no earlier
// than that time and acknowledged by a quorum. If byRound is set, only a round counts.
//
// If the leader has no such evidence yet, Confirm ensures that a round is in flight and returns
// false. Call it again after the next Step. If the round in flight started too early for some
// callers, they all share the next round.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.at(now)
	r := &m.rounds
	switch {
	case !m.status.IsLeader:
		return false
	case !byRound && m.leased():
		return true
	case r.quorum != 0 && r.quorum >= since:
		return true
	case r.begun == 0 || r.quorum >= r.begun:
		r.begun = now
		// Setting From marks the message as local. Step never accepts MsgBeat from the network.
		_ = m.node.Step(&pb.Message{Type: pb.MsgBeat.Enum(), From: new(etcdraft.LocalAppendThread)})
		m.observe()
	}
	return false
}

// Reads returns how to serve a read of the newest versions. The argument since is the time at which
// the read arrived. The leader serves the read once its leadership is confirmed. A follower
// redirects the read to the leader, or to the target of a leadership transfer.
//
// The read index is the commit index as of the last Ready, because no other replica can know a
// later commit index yet.
func (m *Machine) Reads(now, since clock.Mono) replication.Reads {
	switch {
	case m.status.IsLeader && m.readyCommit >= m.status.TermStart && m.Confirm(now, since, false):
		return replication.Reads{Way: replication.ReadHere, Index: m.readyCommit}
	case m.status.IsLeader || m.Status().Campaigning:
		return replication.Reads{Way: replication.ReadLater}
	}
	if leader := cmp.Or(m.status.Leader, m.status.Successor); leader != 0 {
		return replication.Reads{Way: replication.ReadElsewhere, Replica: leader}
	}
	return replication.Reads{Way: replication.ReadNowhere}
}

// at advances the Machine's time to the given time. It ignores a time that is earlier than the
// current one.
func (m *Machine) at(now clock.Mono) { m.now = max(m.now, now) }

// voteLease keeps this replica from helping another replica to become leader while the current
// leader may hold a lease.
type voteLease struct {
	leaderLease, length time.Duration // durations of a leader lease and of a vote lease
	until               clock.Mono    // expiry of the vote lease granted with the latest round
	withheldUntil       clock.Mono    // expiry of the vote lease that a restarted replica assumes it has granted
	joined              bool          // at startup, the log held unapplied changes that may add voters
}

// voteLeaseActive reports whether a vote lease currently forbids this replica to help elect a
// leader. This includes the vote lease that a restarted replica assumes it has granted.
func (m *Machine) voteLeaseActive() bool { return m.now < m.voteLease.until || m.withheld() }

// withheld reports whether this replica must still withhold its vote after a restart, in case it
// had granted a vote lease before. During this time, the replica does not campaign, and does not
// vote even for a leadership transfer. A sole voter is exempt, because it cannot have granted a
// vote lease.
func (m *Machine) withheld() bool {
	return m.now < m.voteLease.withheldUntil && (m.voteLease.joined || !m.rounds.soleVoter())
}

// changesMembers reports whether the log contains a membership change above the applied index.
func changesMembers(log replication.Log, applied uint64) (bool, error) {
	for lo := applied + 1; lo <= log.Last(); {
		entries, err := log.Entries(lo, log.Last()+1, 1<<20)
		if err != nil {
			return false, err
		}
		if slices.ContainsFunc(entries, func(e base.Entry) bool { return e.Type == base.EntryConfiguration }) {
			return true, nil
		}
		lo += uint64(len(entries))
	}
	return false, nil
}
