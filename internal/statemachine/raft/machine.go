// Package raft is a thin face on go.etcd.io/raft. It owns Almanac's additions to a raft group:
// leases measured in monotonic time, the rule for restarts, marks for proposals, and checks on
// messages that arrive. It is the only package that sees upstream's types. It does not know the
// meaning of entries, the place of the log, the way of messages, or the content of snapshots.
//
// A Machine is not safe for concurrent use. Upstream's election timeouts are random;
// nothing else here is.
package raft

import (
	"fmt"

	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Machine is one replica's raft. Step, Notice and Propose change it. Ready returns work for the
// host, and the host calls Applied and Saved when the work is done.
type Machine struct {
	opts    Options
	node    *etcdraft.RawNode
	storage storage
	convert converter
	bodies  replication.Bodies
	offers  offers

	now               clock.Mono
	status            replication.Status
	retired           bool
	rounds            rounds
	voteLease         voteLease
	succession        succession
	handover          handover
	timeoutNow        *pb.Message // the leader's request to take over, until this replica has applied all changes of members
	campaignTicksLeft int         // ticks for which the replica goes on to stand
	deferredTicks     int         // ticks since the leader's last message that upstream has yet to count
	readyCommit       uint64      // the commit index as of the last Ready
	logEnd            logEnd

	proposed      []base.Entry // since upstream was last called
	proposedBytes int
	saves         []save     // under way, oldest first
	applying      []applying // under way, oldest first
	ballot        ballot
	notices       notices // of a leader's term
}

// New returns the machine of a replica, as its host saved it.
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
	vote, _ := decodeVote(o.HardState.Body, o.Replica) // it is valid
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
	if o.Restarted && !plant.On(plant.PromiseForgotten) {
		m.voteLease.withheldUntil = o.Started.Add(m.voteLease.length)
	}
	m.node, err = etcdraft.NewRawNode(&etcdraft.Config{
		ID:                        uint64(o.Replica),
		ElectionTick:              o.ElectionTicks,
		HeartbeatTick:             o.HeartbeatTicks,
		Storage:                   &m.storage,
		Applied:                   o.Applied,
		MaxSizePerMsg:             uint64(o.MaxMessageBytes),
		MaxUncommittedEntriesSize: 0, // the host limits proposals
		MaxInflightMsgs:           o.MaxInflightMessages,
		MaxInflightBytes:          uint64(o.MaxInflightBytes),
		AsyncStorageWrites:        true,
		CheckQuorum:               true,
		PreVote:                   true,
		StepDownOnRemoval:         true,
		DisableProposalForwarding: true,
		// Propose validates changes of members. Upstream would append another entry instead.
		DisableConfChangeValidation: true,
		Logger:                      &logger{to: o.Logger, rangeID: o.Range, replica: o.Replica},
	})
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "raft options").OnRange(o.Range)
	}
	m.rounds.reset(m.node.Status().Config.Voters)
	if m.rounds.soleVoter() {
		if m.voteLease.joined, err = changesMembers(o.Log, o.Applied); err != nil {
			return nil, err
		}
	}
	m.observe()
	if m.rounds.soleVoter() {
		m.deferredTicks = 2 * o.ElectionTicks // nobody else can lead, so it stands at the first tick
	}
	return m, nil
}

// observe takes over upstream's state. Call it whenever that may have changed.
func (m *Machine) observe() {
	st := m.node.BasicStatus()
	led, was := m.status.IsLeader, m.status.Term
	s := &m.status
	s.Term, s.Commit, s.Applied = st.GetTerm(), st.GetCommit(), st.Applied
	s.Leader, s.IsLeader = base.ReplicaID(st.Lead), st.RaftState == etcdraft.StateLeader
	s.Pending = len(m.proposed) > 0 || m.node.HasReady()
	if s.IsLeader || s.Leader != 0 {
		s.Successor = base.ReplicaID(st.LeadTransferee) // none at a follower
	}
	if s.Term != was {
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
		// A new leader knows its own match, the log's end before the no-op of the
		// term, which it has just appended.
		m.node.WithProgress(func(id uint64, _ etcdraft.ProgressType, pr tracker.Progress) {
			if id == uint64(m.opts.Replica) {
				s.TermStart = pr.Match + 1
			}
		})
		s.LastIndex, s.LastTerm = s.TermStart, s.Term
		m.logEnd = logEnd{s.LastIndex, s.LastIndex}
	}
}

// Notice takes news from the host.
func (m *Machine) Notice(now clock.Mono, n replication.Notice) {
	m.at(now)
	switch n := n.(type) {
	case replication.Tick:
		m.tick()
	case replication.Stand:
		m.campaignTicksLeft = campaignRetryTicks
		m.campaign()
	case replication.HandOver:
		m.handOver(n.To)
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
	m.deferredTicks++
	if m.withheld() {
		return // but if it hears of no leader until then, it need not wait as long again
	}
	m.storage.tick()
	if m.status.Leader != 0 && !m.status.IsLeader && m.now < m.voteLease.until {
		// Most ticks find a follower whose leader lives. Nothing comes of them, so upstream gets
		// them only once the leader has been silent for as long as a promise lasts.
		m.campaignTicksLeft = 0
		return
	}
	m.flush()
	for ; m.deferredTicks > 0; m.deferredTicks-- {
		m.node.Tick()
	}
	m.observe()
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

// campaignRetryTicks is for how many ticks a replica that was asked to stand does so again, while
// nobody leads: the other replicas of a new range may not be there yet.
const campaignRetryTicks = 20

// campaign makes the replica stand for election now, unless a lease may be in the way.
func (m *Machine) campaign() {
	if m.voteLeaseActive() {
		return
	}
	m.flush()
	_ = m.node.Campaign() // refusals are no errors: another replica leads, or will
	m.observe()
}

// Propose appends an entry to the leader's log and returns where it stands. It fails with
// NotLeader, also while leadership is being handed over; then nothing was appended. The caller must
// not change data any more. The data of a configuration entry is an replication.Change.
//
// Proposals reach upstream together, before anything else does: each call there costs a
// message to every follower.
func (m *Machine) Propose(t base.EntryType, data []byte) (base.LogMark, error) {
	switch {
	case len(data) == 0:
		return base.LogMark{}, fault.New(fault.Invalid, "an entry of type %d and %d bytes cannot be proposed",
			t, len(data)).
			OnRange(m.opts.Range)
	case !m.status.IsLeader:
		return base.LogMark{}, fault.NotLeaderOf(m.opts.Range, 0)
	case m.status.Successor != 0:
		return base.LogMark{}, fault.New(fault.NotLeader, "range %d is being handed over to another replica",
			m.opts.Range).
			OnRange(m.opts.Range).WithRemedy("try again")
	}
	if t == base.EntryConfiguration {
		s := &m.storage.members
		if err := s.check(data, m.opts.Replica, m.storage.applied.Index,
			max(m.status.TermStart, s.changed)); err != nil {
			return base.LogMark{}, err.OnRange(m.opts.Range)
		}
		s.changed = m.status.LastIndex + 1
	}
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

// flush hands proposals to upstream. Every method that may change upstream's state calls it first.
func (m *Machine) flush() {
	if len(m.proposed) == 0 {
		return
	}
	err := m.node.Step(&pb.Message{
		Type: pb.MsgProp.Enum(), From: new(uint64(m.opts.Replica)), Entries: toPB(m.proposed),
	})
	if err != nil {
		m.broken("a leader's proposals were refused: %v", err)
	}
	clear(m.proposed)
	m.proposed, m.proposedBytes = m.proposed[:0], 0
}

// declines says whether this replica would ignore the request to take leadership over.
func (m *Machine) declines() bool { return m.retired || m.withheld() }

// Stop returns the memory of recent entries to the node's share. Don't use the machine any more.
func (m *Machine) Stop() { m.storage.recent.Forget() }

// Status describes the machine and its group.
func (m *Machine) Status() replication.Status {
	s := m.status
	s.Epoch, s.Standing, s.ReadyAt = m.storage.members.Epoch, m.campaignTicksLeft > 0 && s.Leader == 0, m.notices.until
	s.Pending = s.Pending || m.notices.due(m.now)
	return s
}

// broken panics: the machine contradicts itself.
func (m *Machine) broken(format string, v ...any) {
	panic(fault.New(fault.Internal, "raft, replica %d: %s",
		m.opts.Replica, fmt.Sprintf(format, v...)).OnRange(m.opts.Range))
}
