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
// promise must expire before the election timeout, so that it never delays an election. It is one
// tick shorter than that timeout, because the election timer can tick immediately after the promise
// starts.
func voteLeaseDuration(tick time.Duration, electionTicks int) time.Duration {
	return time.Duration(electionTicks-1) * tick
}

// rounds tracks the rounds of one term, on which the leader's lease depends. A round is one
// broadcast of appends or heartbeats. A follower uses only the field `handled`, and the leader uses
// the other fields.
type rounds struct {
	self   base.ReplicaID
	voters quorum.JointConfig

	sent clock.Mono // send time of the latest round in this term
	// begun is when Confirm last started a round of heartbeats, or 0 if it has not done so in this
	// term.
	begun   clock.Mono
	thrift  thrift
	fastest []base.ReplicaID // the followers that completed the latest quorum
	// echoed holds, for each replica, the send time of the most recent round that the replica
	// has acknowledged.
	echoed      map[base.ReplicaID]clock.Mono
	quorum      clock.Mono // send time of the latest round that a quorum has acknowledged
	transferred bool       // a leadership transfer was started in this term
	// declined holds the replicas that said in their last response that they do not want to become
	// leader.
	declined map[base.ReplicaID]bool

	handled clock.Mono // send time of the latest round received from this term's leader
}

// always is a time that is later than every real heartbeat. The leader treats itself as having
// acknowledged a heartbeat sent at this time. As a result, it counts toward the quorum for every
// heartbeat.
const always = clock.Mono(math.MaxInt64)

// reset clears the rounds for a new term, or for a configuration installed from a snapshot.
func (r *rounds) reset(voters quorum.JointConfig) {
	*r = rounds{self: r.self, voters: voters, echoed: r.echoed, declined: r.declined}
	clear(r.echoed)
	clear(r.declined)
	r.count()
}

// change switches to a new set of voters. Earlier acknowledgements still count toward the leader
// lease, even if a replica was a learner when it sent them.
func (r *rounds) change(voters quorum.JointConfig) {
	r.voters = voters
	r.count()
}

// echo records that a replica has acknowledged the append or heartbeat that the leader sent at the
// time sentAt.
func (r *rounds) echo(from base.ReplicaID, sentAt clock.Mono) {
	if sentAt <= r.echoed[from] {
		return
	}
	r.echoed[from] = sentAt
	before := r.quorum
	r.count()
	if r.quorum > before {
		r.noteFastest()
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

// AckedIndex implements quorum.AckedIndexer. Instead of a log index, it returns the send time of
// the last append or heartbeat that the replica has acknowledged. The Raft library's code for
// computing a commit index then computes the latest send time that a quorum has acknowledged.
func (r *rounds) AckedIndex(id uint64) (quorum.Index, bool) {
	if base.ReplicaID(id) == r.self {
		return quorum.Index(always), true
	}
	sentAt, ok := r.echoed[base.ReplicaID(id)]
	return quorum.Index(sentAt), ok
}

// leaseUntil returns when this leader's lease expires, or 0 if it has no lease. A leader that is
// the only voter needs no acknowledgements, so its lease always starts at the current time.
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
//   - The replica holds the leader lease. This counts only with Options.LeaderLease, and not if
//     byRound is set.
//   - A quorum has acknowledged a round that was sent at or after `since`.
//
// Without such evidence, Confirm makes sure that a round is in flight, and returns false. Call it
// again after the next Step. If the round in flight was sent before `since`, the caller has to wait
// for the next round. All waiting callers share that round.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.at(now)
	r := &m.rounds
	if !m.status.IsLeader {
		return false
	}
	switch m.wake(); {
	case m.opts.LeaderLease && !byRound && m.leased():
		return true
	case r.quorum != 0 && r.quorum >= since:
		return true
	case r.begun == 0 || r.quorum >= r.begun:
		m.beginRound()
	}
	return false
}

// beat makes the leader send a round of heartbeats.
func (m *Machine) beat() {
	// Set From to mark the message as local, because the Raft library accepts MsgBeat only from a
	// local sender.
	_ = m.node.Step(&pb.Message{Type: pb.MsgBeat.Enum(), From: new(etcdraft.LocalAppendThread)})
	m.observe()
}

// Reads decides how to serve a read of the newest versions, which arrived at the time `since`. The
// leader serves the read once it has confirmed its leadership. A follower redirects the read to the
// leader, or to the target of a leadership transfer.
//
// The read index is the commit index of the last Ready. The leader may have committed more entries
// since then, but no other replica knows that yet, so the read need not see them.
func (m *Machine) Reads(now, since clock.Mono) replication.Reads {
	switch {
	case m.status.IsLeader && m.readyCommit >= m.status.TermStart && m.Confirm(now, since, false):
		return replication.Reads{Way: replication.ReadHere, Index: m.readyCommit}
	case m.status.IsLeader || m.Status().Campaigning:
		return replication.Reads{Way: replication.ReadLater}
	}
	m.wakeGroup() // the read may have come here because the leader does not respond
	if leader := cmp.Or(m.status.Leader, m.status.Successor); leader != 0 {
		return replication.Reads{Way: replication.ReadElsewhere, Replica: leader}
	}
	return replication.Reads{Way: replication.ReadNowhere}
}

// at advances the Machine's current time to `now`. It ignores a time that is earlier than the
// current one.
func (m *Machine) at(now clock.Mono) { m.now = max(m.now, now) }

// voteLease is this replica's promise not to help elect a new leader while the current leader may
// still hold its lease.
type voteLease struct {
	leaderLease, length time.Duration // lengths of the leader lease and of the vote lease, respectively
	until               clock.Mono    // when the vote lease expires; each append or heartbeat renews it
	// withheldUntil is the time until which the replica withholds its vote after a restart. It must
	// assume that it granted a vote lease just before the restart.
	withheldUntil clock.Mono
	joined        bool // at startup, the log had unapplied membership changes that could add voters
}

// voteLeaseActive reports whether this replica is currently bound by a vote lease, which is its
// promise not to help elect a new leader. For a short time after a restart, the replica assumes
// that it has made such a promise.
func (m *Machine) voteLeaseActive() bool { return m.now < m.voteLease.until || m.withheld() }

// withheld reports whether this replica must still withhold its vote after a restart. Before the
// restart, the replica may have promised not to help elect a new leader. Until such a promise would
// have expired, it neither campaigns nor votes, not even for a leadership transfer. A range's only
// voter is exempt, because it cannot have made that promise.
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
