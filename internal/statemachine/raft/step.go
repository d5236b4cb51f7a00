package raft

import (
	"errors"
	"slices"

	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// transferContext is the Context value with which the Raft library marks vote requests for a
// leadership transfer.
const transferContext = "CampaignTransfer"

// Step handles a message from another replica. If the message could not have come from a correct
// replica, Step returns an error and leaves the Machine unchanged. Step drops stale messages
// without an error. It also drops election messages that would break this replica's vote lease,
// which is its promise not to help elect a new leader for a while.
func (m *Machine) Step(now clock.Mono, msg replication.Message) error {
	m.at(now)
	got := received{Message: &msg}
	if msg.Protocol != base.ProtocolRaft || !got.decode(msg.Body) {
		return got.errInvalid(fault.Invalid, "is not a valid Raft message")
	}
	if err := m.check(&got); err != nil {
		return err
	}
	if m.wakeFor(&got); got.kind == kindWake || m.mustIgnore(&got) {
		return nil
	}
	m.flush()
	if m.storage.members.NodeOf(msg.From) == 0 {
		m.storage.members.unknownSender = base.ReplicaDescriptor{Replica: msg.From, Node: msg.Node}
	}
	if got.kind == pb.MsgPreVote || got.kind == pb.MsgVote {
		m.forgetLeader()
		m.yield(msg.From)
	}
	in := m.incoming(&got)
	// ErrStepPeerNotFound only means that the sender has left the Raft group.
	if err := m.node.Step(&in.message); err != nil && !errors.Is(err, etcdraft.ErrStepPeerNotFound) {
		return got.errInvalid(fault.Invalid, err.Error())
	}
	m.observe()
	// If the term has not changed, the Raft library ignored the request to start an election. Keep
	// the request if an unapplied membership change may be the reason.
	if got.kind == pb.MsgTimeoutNow && got.term == m.status.Term && m.status.Applied < m.status.Commit {
		m.timeoutNow = &in.message
	}
	m.afterStep(&got)
	m.followCommitMark(&got)
	return nil
}

// mustIgnore reports whether this replica must drop a message. The replica drops election messages
// that would break its vote lease, which is its promise not to help elect a new leader for a while.
// If the replica currently declines leadership, it also drops requests to take over as leader.
func (m *Machine) mustIgnore(msg *received) bool {
	switch msg.kind {
	case pb.MsgVote:
		return m.withheld() || m.voteLeaseActive() && !msg.transfer
	case pb.MsgPreVote:
		return m.voteLeaseActive()
	case pb.MsgPreVoteResp:
		return m.voteLeaseActive() && !msg.reject
	case pb.MsgTimeoutNow:
		return m.declines()
	}
	return false
}

// afterStep updates the leases after the replica has handled a message. A follower records when the
// leader sent the message, and renews its promise not to help elect another leader. A leader
// records the send time that a follower has echoed back.
func (m *Machine) afterStep(msg *received) {
	if msg.term != m.status.Term {
		return
	}
	switch msg.kind {
	case pb.MsgApp, pb.MsgHeartbeat:
		if m.status.Leader == msg.From && msg.round > 0 {
			if msg.sleeps && msg.round > m.rounds.handled {
				m.sleep.follow(m.now, &msg.body)
			}
			m.rounds.handled = max(m.rounds.handled, msg.round)
			m.voteLease.until = m.now.Add(m.voteLease.length)
			m.succession = succession{} // there is a live leader, so drop the plan to replace it
			m.deferredTicks = 0
		}
	case pb.MsgAppResp, pb.MsgHeartbeatResp:
		// Count the response toward the leader lease even if it rejects the append. The follower
		// has still promised not to help elect another leader.
		if m.status.IsLeader {
			m.rounds.echo(msg.From, msg.round)
			m.rounds.setDeclined(msg.From, msg.declines)
			if msg.kind == pb.MsgAppResp && !msg.reject {
				m.opts.NoteAck(msg.Node, m.now)
			}
			if m.sleep.asleep && m.status.Pending { // a silent follower is back, and lacks entries
				m.wake()
			}
		}
	}
}

// check rejects messages that a correct replica would never send, so that the Raft library never
// sees them.
func (m *Machine) check(msg *received) error {
	switch {
	case msg.Range != m.opts.Range:
		return msg.errInvalid(fault.Invalid, "is for another range")
	case msg.To != m.opts.Replica:
		return msg.errInvalid(fault.Invalid, "is for another replica")
	case !validReplica(msg.From) || msg.From == m.opts.Replica:
		return msg.errInvalid(fault.Invalid, "has an invalid sender")
	case msg.Epoch < m.storage.members.Epoch && m.storage.members.NodeOf(msg.From) == 0:
		// The message has an older membership version (epoch), and its sender has been removed. An
		// older epoch alone is no reason to reject a message, because the members learn of a
		// membership change at different times.
		return msg.errInvalid(fault.Invalid, "comes from a former member")
	case msg.term == 0 || msg.term >= limit || msg.Prev.Term > msg.term && msg.kind != pb.MsgAppResp ||
		msg.Prev.Term >= limit || msg.Prev.Index >= limit || msg.hint >= limit || msg.commit >= limit || msg.round < 0:
		return msg.errInvalid(fault.Corrupt, "has an index, term or round number that is out of bounds")
	}
	if len(msg.Entries) > 0 && msg.kind != pb.MsgApp || msg.Snapshot != nil && msg.kind != pb.MsgSnap ||
		msg.sleeps && msg.kind != pb.MsgHeartbeat {
		return msg.errInvalid(fault.Corrupt, "has a payload that does not match its type")
	}
	switch msg.kind {
	case pb.MsgApp, pb.MsgHeartbeat, pb.MsgSnap:
		return m.checkLeader(msg)
	case pb.MsgAppResp:
		if m.status.IsLeader && msg.term == m.status.Term &&
			(msg.Prev.Index > m.status.LastIndex || msg.reject && msg.hint > msg.Prev.Index) {
			return msg.errInvalid(fault.Corrupt, "acknowledges entries that were never sent")
		}
		fallthrough
	case pb.MsgHeartbeatResp:
		if m.status.IsLeader && msg.term == m.status.Term && msg.round > m.rounds.sent {
			return msg.errInvalid(fault.Corrupt, "acknowledges a heartbeat round that was never sent")
		}
	case pb.MsgVote, pb.MsgVoteResp, pb.MsgPreVote, pb.MsgPreVoteResp, pb.MsgTimeoutNow, kindWake:
	default:
		return msg.errInvalid(fault.Invalid, "is of an unknown type")
	}
	return nil
}

// checkLeader checks messages that only a leader sends.
func (m *Machine) checkLeader(msg *received) error {
	if msg.term == m.status.Term && m.status.Leader != 0 && m.status.Leader != msg.From {
		return msg.errInvalid(fault.Corrupt, "comes from a second leader in the same term")
	}
	switch msg.kind {
	case pb.MsgApp:
		return msg.checkEntries()
	case pb.MsgHeartbeat:
		// The commit index in a heartbeat never exceeds the last index that this replica has
		// persisted and acknowledged in this term. If it is beyond the end of the local log, this
		// replica has lost entries.
		if msg.term >= m.status.Term && msg.commit > m.logEnd.max {
			msg.panicLostLog(m.logEnd.max)
		}
	case pb.MsgSnap:
		return msg.checkSnapshot()
	}
	return nil
}

// panicLostLog panics because entries that this replica had persisted are missing from the end of
// its log. Such a log still looks valid, so only the leader's commit index reveals the loss. The
// leader will not resend the entries, because the replica has already acknowledged them. Without
// the panic, the replica would be stuck and report no error.
func (msg *received) panicLostLog(last uint64) {
	panic(fault.New(fault.Corrupt,
		"raft, replica %d: acknowledged entries have been lost: this replica acknowledged index %d to replica %d, "+
			"but its own log ends at index %d",
		msg.To, msg.commit, msg.From, last).OnRange(msg.Range))
}

func (msg *received) checkEntries() error {
	term := msg.Prev.Term
	for i := range msg.Entries {
		e := &msg.Entries[i]
		if e.Index != msg.Prev.Index+1+uint64(i) || e.Term < term || e.Term == 0 || e.Term > msg.term ||
			e.Index >= limit {
			return msg.errInvalid(fault.Corrupt, "carries entries out of order")
		}
		term = e.Term
		switch e.Type {
		case base.EntryCommand:
			if len(e.Data) == 0 {
				return msg.errInvalid(fault.Corrupt, "carries an empty command")
			}
		case base.EntryNoop:
			if len(e.Data) != 0 {
				return msg.errInvalid(fault.Corrupt, "carries a no-op with data")
			}
		case base.EntryConfiguration:
			if err := new(replication.Change).Decode(e.Data); err != nil {
				return msg.errInvalid(fault.Corrupt, "carries a membership change that does not parse")
			}
		case base.EntryProtocolSwitch:
		default:
			return msg.errInvalid(fault.Corrupt, "carries an entry of an unknown type")
		}
	}
	return nil
}

func (msg *received) checkSnapshot() error {
	s := msg.Snapshot
	if s == nil || s.Mark.Index == 0 || s.Mark.Index >= limit || s.Mark.Term == 0 || s.Mark.Term > msg.term {
		return msg.errInvalid(fault.Corrupt, "has a missing or invalid snapshot")
	}
	if err := checkConfiguration(s.Config); err != nil || len(s.Config.Members) == 0 || s.Config.Epoch != msg.Epoch {
		return msg.errInvalid(fault.Corrupt, "carries a snapshot with an invalid configuration")
	}
	if !slices.ContainsFunc(s.Config.Members, func(r base.ReplicaDescriptor) bool { return r.Replica == msg.To }) {
		return msg.errInvalid(fault.Invalid, "carries a snapshot whose configuration does not include this replica")
	}
	return nil
}

func (msg *received) errInvalid(kind fault.Kind, reason string) error {
	return fault.New(kind, "the Raft message of type %d from replica %d to replica %d in term %d %s",
		msg.kind, msg.From, msg.To, msg.term, reason).OnRange(msg.Range)
}

// incoming is a Raft library message together with storage for its pointer fields, which saves
// allocations.
type incoming struct {
	message                                      pb.Message
	kind                                         pb.MessageType
	to, from, term, logTerm, index, commit, hint uint64
	reject                                       bool
}

// incoming converts a validated message to the Raft library's format. The message may change the
// log's last index, so this method also updates the bounds in m.logEnd.
func (m *Machine) incoming(msg *received) *incoming {
	in := &incoming{
		kind: msg.kind,
		to:   uint64(msg.To), from: uint64(msg.From), term: msg.term,
		logTerm: msg.Prev.Term, index: msg.Prev.Index, commit: msg.commit, hint: msg.hint,
		reject: msg.reject,
	}
	switch in.kind {
	case pb.MsgApp:
		m.logEnd.mayBe(msg.Prev.Index + uint64(len(msg.Entries)))
		in.message.Entries = toPB(msg.Entries)
	case pb.MsgHeartbeat:
		// The commit index must not exceed the log's last index. That index is not known exactly,
		// because appends may have truncated the log since the last Ready. Limit the commit index
		// to the lowest possible last index instead. A commit index that is too low is harmless,
		// because the next message repeats it.
		in.commit = min(in.commit, max(m.logEnd.min, m.status.Commit))
	case pb.MsgSnap:
		m.logEnd.mayBe(msg.Snapshot.Mark.Index)
		in.message.Snapshot = snapshotToPB(msg.Snapshot)
		m.offers = append(m.offers, msg.Snapshot)
	case pb.MsgVote:
		if msg.transfer {
			in.message.Context = []byte(transferContext)
		}
	}
	p := &in.message
	p.Type, p.To, p.From, p.Term = &in.kind, &in.to, &in.from, &in.term
	p.LogTerm, p.Index, p.Commit, p.RejectHint, p.Reject = &in.logTerm, &in.index, &in.commit, &in.hint, &in.reject
	return in
}

// logEnd holds a lower and an upper bound on the log's last index. The Raft library exposes the
// exact index only through a Ready.
type logEnd struct{ min, max uint64 }

func (e *logEnd) mayBe(i uint64) { e.min, e.max = min(e.min, i), max(e.max, i) }
