// Package raft is a thin wrapper around etcd's Raft library, go.etcd.io/raft. No other package uses
// the library's types. The wrapper adds these features:
//   - Leader leases are measured in monotonic time.
//   - A restarted replica waits before it votes.
//   - Propose returns the entry's index and term immediately.
//   - Incoming messages are validated.
//
// The code that uses this package is called the host. The host interprets entries, stores the log,
// transports messages and provides the contents of snapshots.
//
// A Machine is not safe for concurrent use. It is deterministic except for the library's randomized
// election timeouts.
package raft

import (
	"fmt"
	"time"

	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Machine is the Raft state machine of one replica. Its inputs are Step, Notice and Propose. Its
// output is Ready, which returns work for the caller (the host). The host calls Applied and Saved
// when that work is done.
type Machine struct {
	opts    Options
	node    *etcdraft.RawNode
	storage storage
	convert converter
	bodies  replication.Bodies
	offers  offers

	now        clock.Mono
	status     replication.Status
	retired    bool
	rounds     rounds
	voteLease  voteLease
	succession succession
	handover   handover
	sleep      sleep
	// timeoutNow holds a pending MsgTimeoutNow, with which the leader asks this replica to take
	// over. The Raft library ignores that message while membership changes are unapplied, so
	// Machine.Applied passes it to the library again.
	timeoutNow        *pb.Message
	termBegan         clock.Mono // when this replica entered its term; 0 if it has started in that term
	campaignTicksLeft int        // for how many more ticks to retry a requested election
	deferredTicks     int        // ticks since the leader's last message that the Raft library has not received yet
	readyCommit       uint64     // the commit index as of the last Ready
	logEnd            logEnd

	proposed      []base.Entry // proposals not yet passed to the Raft library
	proposedBytes int
	saves         []save     // log writes that the host has not finished yet, oldest first
	applying      []applying // batches of committed entries that the host is applying, oldest first
	ballot        ballot
	notices       notices // commit index updates that the leader has delayed sending in this term
}

// New returns the Machine for a replica, initialized from its persisted state.
func New(o Options) (*Machine, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	appliedTerm, err := o.Log.Term(o.Applied)
	if err != nil {
		return nil, err
	}
	last := o.Log.Last()
	lastTerm, err := o.Log.Term(last)
	if err != nil {
		return nil, err
	}
	vote, _ := decodeVote(o.HardState.Body, o.Replica) // Validate has checked the encoding
	m := &Machine{
		opts: o,
		now:  o.Started,
		storage: storage{
			log: o.Log, hard: o.HardState, vote: vote, members: members{Configuration: o.Config},
			applied: base.LogMark{Index: o.Applied, Term: appliedTerm},
			recent:  newRecent(o.Cache, o.CacheBytes),
		},
		status: replication.Status{LastIndex: last, LastTerm: lastTerm, Applied: o.Applied},
		voteLease: voteLease{
			leaderLease: leaseDuration(o.Tick, o.ElectionTicks),
			length:      voteLeaseDuration(o.Tick, o.ElectionTicks),
		},
		rounds: rounds{
			self: o.Replica, echoed: make(map[base.ReplicaID]clock.Mono), declined: make(map[base.ReplicaID]bool),
		},
		logEnd: logEnd{last, last},
		ballot: ballot{vote, o.HardState.Body},
	}
	if o.Restarted {
		m.voteLease.withheldUntil = o.Started.Add(m.voteLease.length)
	}
	m.node, err = etcdraft.NewRawNode(&etcdraft.Config{
		ID:                        uint64(o.Replica),
		ElectionTick:              o.ElectionTicks,
		HeartbeatTick:             o.HeartbeatTicks,
		Storage:                   &m.storage,
		Applied:                   o.Applied,
		MaxSizePerMsg:             uint64(o.MaxMessageBytes),
		MaxUncommittedEntriesSize: 0, // no limit here, because the caller of this package limits proposals
		MaxInflightMsgs:           o.MaxInflightMessages,
		MaxInflightBytes:          uint64(o.MaxInflightBytes),
		AsyncStorageWrites:        true,
		CheckQuorum:               true,
		PreVote:                   true,
		StepDownOnRemoval:         true,
		DisableProposalForwarding: true,
		// Propose validates membership changes itself. The Raft library would replace an invalid
		// change with an empty entry, without reporting an error.
		DisableConfChangeValidation: true,
		Logger:                      &logger{to: o.Logger, rangeID: o.Range, replica: o.Replica},
	})
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "invalid raft options").OnRange(o.Range)
	}
	m.rounds.reset(m.node.Status().Config.Voters)
	if m.rounds.soleVoter() {
		if m.voteLease.joined, err = changesMembers(o.Log, o.Applied); err != nil {
			return nil, err
		}
	}
	m.observe()
	if m.rounds.soleVoter() {
		m.deferredTicks = 2 * o.ElectionTicks // no other replica can lead, so campaign on the first tick
	}
	return m, nil
}

// observe copies the Raft library's state into m.status. Call it whenever that state may have
// changed.
func (m *Machine) observe() {
	st := m.node.BasicStatus()
	led, was := m.status.IsLeader, m.status.Term
	s := &m.status
	s.Term, s.Commit, s.Applied = st.GetTerm(), st.GetCommit(), st.Applied
	s.Leader, s.IsLeader = base.ReplicaID(st.Lead), st.RaftState == etcdraft.StateLeader
	s.Pending = len(m.proposed) > 0 || m.node.HasReady()
	if s.IsLeader || s.Leader != 0 {
		s.Successor = base.ReplicaID(st.LeadTransferee) // always 0 on a follower
	}
	if s.Term != was {
		m.termBegan = m.now
		m.rounds.reset(m.rounds.voters)
		m.deferredTicks, m.storage.members.changed, m.timeoutNow = 0, 0, nil
	}
	if !s.IsLeader || s.Term != was {
		m.notices = notices{}
	}
	switch {
	case !s.IsLeader:
		s.TermStart = 0
	case !led || s.Term != was:
		// This replica has just become leader and appended a no-op entry to start its term. Raft's
		// Match index for this replica still points to the previous entry, so the no-op entry is at
		// Match+1.
		m.node.WithProgress(func(id uint64, _ etcdraft.ProgressType, pr tracker.Progress) {
			if id == uint64(m.opts.Replica) {
				s.TermStart = pr.Match + 1
			}
		})
		s.LastIndex, s.LastTerm = s.TermStart, s.Term
		m.logEnd = logEnd{s.LastIndex, s.LastIndex}
	}
}

// Notice handles a notification, such as a tick, from the code that drives the Machine.
func (m *Machine) Notice(now clock.Mono, n replication.Notice) {
	m.at(now)
	switch n := n.(type) {
	case replication.Tick:
		m.tick()
	case replication.Sleep:
		m.fallAsleep(n.Until)
	case replication.Wake:
		if m.sleep.asleep {
			m.wakeGroup()
		}
	case replication.Campaign:
		m.wakeGroup()
		m.campaignTicksLeft = campaignRetryTicks
		m.campaign()
	case replication.HandOver:
		m.handOver(n.To)
		m.wakeGroup()
	case replication.Retire:
		m.retired = true
	case replication.Awaited:
		m.notices.await(m.now, n)
	case replication.PeerGone:
		m.leaderGone(n.Replica)
	case replication.SnapshotSent:
		status := etcdraft.SnapshotFinish
		if !n.OK {
			status = etcdraft.SnapshotFailure
		}
		m.node.ReportSnapshot(uint64(n.To), status)
		m.observe()
	}
}

func (m *Machine) tick() {
	if m.sleep.asleep {
		m.storage.recent.Forget()
		return
	}
	if m.sleep.idleTicks++; !m.status.IsLeader {
		m.sleep.idleTicks = 0
	}
	if m.awaitsVotes() {
		return
	}
	m.deferredTicks++
	if m.withheld() {
		// The replica has just restarted and must not campaign yet. The tick stays in
		// deferredTicks, so that this waiting time counts toward the election timeout.
		return
	}
	m.storage.tick()
	if m.status.Leader != 0 && !m.status.IsLeader && m.now < m.voteLease.until {
		// This is the common case: a follower with a live leader. Only count the tick, and do not
		// pass it to the Raft library.
		//
		// After each message from the leader, the follower promises for a while not to elect
		// another leader. If that promise (the vote lease) expires, the library receives all
		// counted ticks at once.
		m.campaignTicksLeft = 0
		return
	}
	m.flush()
	for ; m.deferredTicks > 0; m.deferredTicks-- {
		m.node.Tick()
	}
	m.observe()
	m.widenRound()
	m.succeed()
	m.watchHandover()
	if m.status.Leader != 0 {
		m.campaignTicksLeft = 0
	}
	if m.campaignTicksLeft > 0 {
		m.campaignTicksLeft--
		m.campaign()
	}
}

// campaignRetryTicks is how long a replica keeps retrying a requested election, in ticks. It stops
// earlier if a leader is elected. Retries are needed because the other replicas of a new range may
// not exist yet.
const campaignRetryTicks = 20

const (
	// fsyncsPerElection counts the saves of a candidate's vote and then of a voter's. Each may
	// first wait for an fsync in progress.
	fsyncsPerElection = 4
	// maxVoteTimeouts limits the wait for votes, in election timeouts, because one fsync that has
	// stalled does not predict the next.
	maxVoteTimeouts = 8
)

// awaitsVotes reports whether this term's election may still be waiting for disks. A new campaign
// would cancel it, so with slow disks on all nodes, no election would ever finish.
func (m *Machine) awaitsVotes() bool {
	if m.status.Leader != 0 || m.termBegan == 0 || m.opts.FsyncTime == nil {
		return false
	}
	timeout := m.opts.Tick * time.Duration(m.opts.ElectionTicks)
	wait := min(fsyncsPerElection*m.opts.FsyncTime(m.now), maxVoteTimeouts*timeout)
	return m.now.Sub(m.termBegan) < wait
}

// campaign starts an election now. It does nothing while this replica's vote lease (its promise not
// to help elect another leader) is active, or while another election awaits its votes.
func (m *Machine) campaign() {
	if m.voteLeaseActive() || m.awaitsVotes() {
		return
	}
	m.flush()
	_ = m.node.Campaign() // a rejection is harmless: another replica leads or will lead
	m.observe()
}

// Propose appends an entry to the leader's log and returns its index and term. It fails with
// NotLeader on a follower and during a leadership transfer, and then appends nothing. The caller
// must not modify `data` afterwards. For a configuration entry, `data` is an encoded
// replication.Change.
//
// The Raft library sends a message to every follower each time it receives proposals. To save
// messages, the Machine buffers proposals. It passes them to the library as one batch, before any
// other input.
func (m *Machine) Propose(t base.EntryType, data []byte) (base.LogMark, error) {
	switch {
	case len(data) == 0:
		return base.LogMark{}, fault.New(fault.Invalid,
			"cannot propose a log entry of type %d with %d bytes: an entry must not be empty",
			t, len(data)).
			OnRange(m.opts.Range)
	case !m.status.IsLeader:
		return base.LogMark{}, fault.NotLeaderOf(m.opts.Range, 0)
	case m.status.Successor != 0:
		return base.LogMark{}, fault.New(fault.NotLeader,
			"the leadership of range %d is being transferred to another replica",
			m.opts.Range).
			OnRange(m.opts.Range).WithRemedy("retry the request")
	}
	if t == base.EntryConfiguration {
		s := &m.storage.members
		if err := s.check(data, m.opts.Replica, m.storage.applied.Index,
			max(m.status.TermStart, s.changed)); err != nil {
			return base.LogMark{}, err.OnRange(m.opts.Range)
		}
		s.changed = m.status.LastIndex + 1
	}
	m.wake()
	m.status.Pending = true
	m.status.LastIndex++
	m.status.LastTerm = m.status.Term
	m.logEnd = logEnd{m.status.LastIndex, m.status.LastIndex}
	m.proposed = append(m.proposed, base.Entry{Type: t, Data: data})
	m.proposedBytes += len(data)
	if m.proposedBytes >= m.opts.MaxMessageBytes {
		m.flush()
	}
	return base.LogMark{Index: m.status.LastIndex, Term: m.status.Term}, nil
}

// flush passes the buffered proposals to the Raft library. Every method that may change the
// library's state must call flush first.
func (m *Machine) flush() {
	if len(m.proposed) == 0 {
		return
	}
	err := m.node.Step(&pb.Message{
		Type: pb.MsgProp.Enum(), From: new(uint64(m.opts.Replica)), Entries: toPB(m.proposed),
	})
	if err != nil {
		m.broken("the Raft library rejected the leader's proposals: %v", err)
	}
	clear(m.proposed)
	m.proposed, m.proposedBytes = m.proposed[:0], 0
}

// declines reports whether this replica would ignore a request to take over leadership.
func (m *Machine) declines() bool {
	return m.retired || m.withheld() || (m.opts.DiskSlow != nil && m.opts.DiskSlow(m.now))
}

// Stop returns the entry cache's memory to the node's shared budget. The Machine must not be used
// afterwards.
func (m *Machine) Stop() { m.storage.recent.Forget() }

// Status returns the state of the replica and its view of the Raft group.
func (m *Machine) Status() replication.Status {
	s := m.status
	s.Epoch, s.Campaigning, s.ReadyAt = m.storage.members.Epoch, m.campaignTicksLeft > 0 &&
		s.Leader == 0, m.notices.until
	s.LeaderUnheard = !s.IsLeader && !m.voteLeaseActive()
	if m.leased() {
		s.LeaseUntil = m.leaseUntil()
	}
	s.Pending = s.Pending || m.notices.due(m.now) || m.sleep.rousing || m.rounds.thrift == askFastest
	if s.Quiescent, s.Asleep, s.Idle = m.sleep.asleep, m.sleep.asleep, m.idle(); s.ReadyAt == 0 {
		s.ReadyAt = m.sleep.alarm
	}
	return s
}

// Acknowledged returns the last index that a follower is known to have. It is 0 unless this replica
// is the leader.
func (m *Machine) Acknowledged(follower base.ReplicaID) (index uint64) {
	if m.status.IsLeader && follower != m.opts.Replica {
		m.node.WithProgress(func(id uint64, _ etcdraft.ProgressType, pr tracker.Progress) {
			if id == uint64(follower) {
				index = pr.Match
			}
		})
	}
	return index
}

// broken panics. It is called when an invariant is violated.
func (m *Machine) broken(format string, v ...any) {
	panic(fault.New(fault.Internal, "raft, replica %d: %s",
		m.opts.Replica, fmt.Sprintf(format, v...)).OnRange(m.opts.Range))
}
