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
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Leases. A leader stamps each round of appends or heartbeats with its send time. A
// replica that handles one promises, from then on for a promise's length, to help no
// one else to lead: it gives no vote and wins no pre-vote. It echoes the highest round
// handled in the term. A round that a quorum echoed was sent before each of them
// promised, so until its send time plus something shorter than a promise every other
// quorum lacks a replica that would vote.
//
// The promise is kept by monotonic time here, not by upstream's ticks: upstream forgets
// its leader, and with it its own protection, whenever it meets a higher term. Only
// votes on behalf of a leadership transfer pass; that leader gave up its lease first.
// A restarted replica does not know its promises, and acts as if it had just made one.

// leaseDuration returns how long a leader relies on a promise: a tenth less than the promise lasts,
// so that clocks may run apart by as much.
func leaseDuration(tick time.Duration, electionTicks int) time.Duration {
	if plant.On(plant.LeaseTooLong) {
		return voteLeaseDuration(tick, electionTicks) * 2
	}
	return voteLeaseDuration(tick, electionTicks) / 10 * 9
}

// voteLeaseDuration is below the election timeout, however the ticks fall, so a promise
// delays no election.
func voteLeaseDuration(tick time.Duration, electionTicks int) time.Duration {
	return time.Duration(electionTicks-1) * tick
}

// rounds is the leader's side for one term, and the follower's.
type rounds struct {
	self   base.ReplicaID
	voters quorum.JointConfig

	sent        clock.Mono                    // the latest stamp given out in this term
	begun       clock.Mono                    // when Confirm last began a round; 0: not in this term
	echoed      map[base.ReplicaID]clock.Mono // the highest stamp that came back
	quorum      clock.Mono                    // the highest stamp that a quorum echoed
	transferred bool                          // a transfer was started in this term
	declined    map[base.ReplicaID]bool       // would not take over, by their latest answers

	handled clock.Mono // the highest stamp of the term's leader handled here
}

// always stands for a leader's agreement with itself.
const always = clock.Mono(math.MaxInt64)

// reset starts a term, or a configuration.
func (r *rounds) reset(voters quorum.JointConfig) {
	*r = rounds{self: r.self, voters: voters, echoed: r.echoed, declined: r.declined}
	clear(r.echoed)
	clear(r.declined)
	r.count()
}

// change counts by other voters from now on. What the replicas promised stands, learners' promises
// too.
func (r *rounds) change(voters quorum.JointConfig) {
	if plant.On(plant.LeaseOfNewVoters) {
		voters[1] = nil
	}
	r.voters = voters
	r.count()
}

// echo counts a stamp that came back from a replica.
func (r *rounds) echo(from base.ReplicaID, sentAt clock.Mono) {
	if sentAt > r.echoed[from] {
		r.echoed[from] = sentAt
		r.count()
	}
}

// setDeclined notes whether a replica would take over.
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

// AckedIndex implements quorum.AckedIndexer: a quorum agrees on a stamp as it does on
// an index.
func (r *rounds) AckedIndex(id uint64) (quorum.Index, bool) {
	if base.ReplicaID(id) == r.self {
		return quorum.Index(always), true
	}
	sentAt, ok := r.echoed[base.ReplicaID(id)]
	return quorum.Index(sentAt), ok
}

// leaseUntil returns when this leader's lease ends; 0 when it holds none. A sole
// voter's lease counts from the last time that the machine was told.
func (m *Machine) leaseUntil() clock.Mono {
	switch {
	case !m.status.IsLeader || m.rounds.transferred && !plant.On(plant.LeaseAfterTransfer) || m.rounds.quorum == 0:
		return 0
	case m.rounds.quorum == always:
		return m.now.Add(m.voteLease.leaderLease)
	}
	return m.rounds.quorum.Add(m.voteLease.leaderLease)
}

// leased says whether no other replica can lead now.
func (m *Machine) leased() bool {
	until := m.leaseUntil()
	return m.now < until && m.opts.Steady.Since(m.rounds.quorum) || plant.On(plant.LeaseExpired) && until != 0
}

// Confirm says whether this replica surely led at some instant at or after since: because it
// holds a lease now, unless byRound leaves that out, or because a quorum answered a round that
// was sent then or later. If neither holds a round is under way: ask again after the next Step.
// Those that ask during a round for a later instant share the next one.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.at(now)
	r := &m.rounds
	switch {
	case !m.status.IsLeader:
		return false
	case !byRound && m.leased():
		return true
	case r.quorum != 0 && (r.quorum >= since || plant.On(plant.OldRound)):
		return true
	case r.begun == 0 || r.quorum >= r.begun:
		r.begun = now
		// The sender marks it as this replica's own; no such message is taken from outside.
		_ = m.node.Step(&pb.Message{Type: pb.MsgBeat.Enum(), From: new(etcdraft.LocalAppendThread)})
		m.observe()
	}
	return false
}

// Reads says how a read of the newest versions that came at since is served: here by the leader,
// once it is confirmed, and elsewhere by the replica that leads or was asked to. The index is the
// commit index as of the last Ready: nobody else can know of a later one yet.
func (m *Machine) Reads(now, since clock.Mono) replication.Reads {
	switch {
	case m.status.IsLeader && m.readyCommit >= m.status.TermStart && m.Confirm(now, since, false):
		return replication.Reads{Way: replication.ReadHere, Index: m.readyCommit}
	case m.status.IsLeader || m.Status().Standing:
		return replication.Reads{Way: replication.ReadLater}
	}
	if leader := cmp.Or(m.status.Leader, m.status.Successor); leader != 0 {
		return replication.Reads{Way: replication.ReadElsewhere, Replica: leader}
	}
	return replication.Reads{Way: replication.ReadNowhere}
}

// at notes the time; it never goes back.
func (m *Machine) at(now clock.Mono) { m.now = max(m.now, now) }

// voteLease keep this replica from helping another one to lead.
type voteLease struct {
	leaderLease, length time.Duration // how long a leader counts on a promise, and how long it lasts
	until               clock.Mono    // set by handling a round
	withheldUntil       clock.Mono    // set at a restart
	joined              bool          // at the start, the log may have had voters that are not applied yet
}

// voteLeaseActive says whether a promise, or the rule for restarts, keeps this replica from
// helping anyone to lead now.
func (m *Machine) voteLeaseActive() bool { return m.now < m.voteLease.until || m.withheld() }

// withheld says whether the rule for restarts holds now; unlike a promise it withstands
// transfers, and the replica does not even stand. A sole voter promised nothing to anybody.
func (m *Machine) withheld() bool {
	return m.now < m.voteLease.withheldUntil && (m.voteLease.joined || !m.rounds.soleVoter())
}

// changesMembers says whether a log changes members above an index.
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
