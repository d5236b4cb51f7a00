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

// Leader leases. A round is one broadcast of appends or heartbeats. The leader tags each round with
// its monotonic send time. A follower that handles a round grants a vote lease, which is a promise
// not to help elect another leader for voteLeaseDuration. During that time, the follower grants no
// votes or pre-votes, and does not win a pre-vote itself. Each response from the follower echoes
// the send time of the latest round that it has handled in the term.
//
// If a quorum has echoed a round, each member of that quorum started a vote lease after the round
// was sent. Any two quorums overlap, so no other leader can be elected until the send time plus
// voteLeaseDuration. The leader's lease ends somewhat earlier than that.
//
// The vote lease is measured in monotonic time, not in the Raft library's ticks. The library also
// rejects votes while it knows a leader. That is not enough, because the library forgets its leader
// whenever it sees a higher term.
//
// Only votes for a leadership transfer bypass the vote lease. They are safe because the old leader
// drops its lease before the transfer. A restarted replica does not remember its vote leases, so it
// acts as if it had just granted one.

// leaseDuration returns the length of a leader lease. It is 10 % shorter than the followers' vote
// leases, so it tolerates clock drift of up to 10 %.
func leaseDuration(tick time.Duration, electionTicks int) time.Duration {
	return voteLeaseDuration(tick, electionTicks) / 10 * 9
}

// voteLeaseDuration returns how long a follower promises not to help elect another leader. The
// duration is one tick less than the election timeout, because the election timer may count its
// first tick right after the promise starts. The promise therefore always expires in time, and
// never delays an election.
func voteLeaseDuration(tick time.Duration, electionTicks int) time.Duration {
	return time.Duration(electionTicks-1) * tick
}

// rounds tracks the heartbeat rounds of one term, on which leader leases are based. A follower uses
// only the field `handled`. The leader uses the other fields.
type rounds struct {
	self   base.ReplicaID
	voters quorum.JointConfig

	sent clock.Mono // send time of the latest heartbeat round in this term
	// when Confirm last started a heartbeat round; 0 if it has started none in this term
	begun clock.Mono
	// send time of the latest heartbeat round that each replica has acknowledged
	echoed      map[base.ReplicaID]clock.Mono
	quorum      clock.Mono // send time of the latest heartbeat round that a quorum has acknowledged
	transferred bool       // a leadership transfer was started in this term
	// replicas whose latest response said that they do not want to become leader
	declined map[base.ReplicaID]bool

	handled clock.Mono // send time of the latest heartbeat round received from this term's leader
}

// always is a send time that is later than every real one. The leader uses it as its own latest
// acknowledged heartbeat time, so that the leader counts toward the quorum of every heartbeat
// round.
const always = clock.Mono(math.MaxInt64)

// reset clears the rounds for a new term, or for a configuration installed from a snapshot.
func (r *rounds) reset(voters quorum.JointConfig) {
	*r = rounds{self: r.self, voters: voters, echoed: r.echoed, declined: r.declined}
	clear(r.echoed)
	clear(r.declined)
	r.count()
}

// change switches to a new set of voters. The acknowledgements received so far still count toward
// the leader lease, including those from replicas that were learners at the time.
func (r *rounds) change(voters quorum.JointConfig) {
	r.voters = voters
	r.count()
}

// echo records that a replica has acknowledged the heartbeat round that was sent at sentAt.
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

// AckedIndex implements quorum.AckedIndexer. It returns the latest heartbeat send time that a
// replica has echoed, disguised as a log index. The Raft library's commit index calculation then
// yields the latest send time that a quorum has echoed.
func (r *rounds) AckedIndex(id uint64) (quorum.Index, bool) {
	if base.ReplicaID(id) == r.self {
		return quorum.Index(always), true
	}
	sentAt, ok := r.echoed[base.ReplicaID(id)]
	return quorum.Index(sentAt), ok
}

// leaseUntil returns when this leader's lease expires, or 0 if it holds none. If the leader is the
// only voter, it needs no acknowledgements, so its lease always counts from the Machine's current
// time.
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
// time `since`. It accepts two kinds of evidence:
//   - The replica holds the leader lease. This does not count if byRound is set.
//   - A quorum has acknowledged a heartbeat round that was sent at or after `since`.
//
// If the leader has no evidence yet, Confirm ensures that a heartbeat round is in flight and
// returns false. Call it again after the next Step. The round in flight may have started before a
// caller's `since`. All such callers then share the next round.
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
		// Set From to mark the message as local, because the Raft library accepts MsgBeat only from
		// a local sender.
		_ = m.node.Step(&pb.Message{Type: pb.MsgBeat.Enum(), From: new(etcdraft.LocalAppendThread)})
		m.observe()
	}
	return false
}

// Reads returns how to serve a read of the newest versions. The argument since is the time at which
// the read arrived. The leader serves the read once its leadership is confirmed. A follower
// redirects the read to the leader, or to the target of a leadership transfer.
//
// The read index is the commit index as of the last Ready. A later commit index is not needed,
// because the leader has not told any other replica about it yet.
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

// at sets m.now to now, but never moves it backwards.
func (m *Machine) at(now clock.Mono) { m.now = max(m.now, now) }

// voteLease is this replica's promise not to help elect a new leader while the current leader may
// still hold its lease.
type voteLease struct {
	leaderLease, length time.Duration // durations of a leader lease and of a vote lease
	until               clock.Mono    // when the vote lease expires; each heartbeat round from the leader renews it
	// until this time, a restarted replica assumes that it granted a vote lease before the restart
	withheldUntil clock.Mono
	joined        bool // at startup, the log held unapplied membership changes, which may add voters
}

// voteLeaseActive reports whether this replica is currently bound by a vote lease, which is its
// promise not to help elect a new leader. For a short time after a restart, the replica assumes
// that it has made such a promise.
func (m *Machine) voteLeaseActive() bool { return m.now < m.voteLease.until || m.withheld() }

// withheld reports whether this replica must still withhold its vote after a restart. Before the
// restart, it may have granted a vote lease (a promise not to help elect a new leader). While it
// withholds its vote, the replica does not campaign, and does not vote even for a leadership
// transfer. A range's only voter is exempt, because it cannot have granted a vote lease.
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
