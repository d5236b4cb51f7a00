package raft

import (
	"slices"

	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// save holds the data that the host has been asked to persist in one Ready. It also holds the
// messages to deliver to the Raft library once that data is durable.
type save struct {
	entries  []*pb.Entry
	snapshot *replication.SnapshotMeta
	then     []*pb.Message
}

// applying is a batch of committed entries that the host has not finished applying.
type applying struct {
	last uint64      // the index of the batch's last entry
	then *pb.Message // the message to deliver to the Raft library once the batch is applied
}

// Ready returns the Machine's pending work, or false if there is none. The host, which is the code
// that drives the Machine, performs that work. The caller must not modify the result.
//
// The Machine records `now` as the send time of the returned appends and heartbeats. It calculates
// the leader lease from those send times.
func (m *Machine) Ready(now clock.Mono) (out replication.Ready, ok bool) {
	m.at(now)
	if m.sleep.alarm != 0 && m.sleep.alarm <= m.now {
		m.wakeGroup()
	}
	if !m.status.Pending {
		m.release(&out)
		return out, len(out.Early) > 0
	}
	m.flush()
	m.readyCommit = m.status.Commit
	rd := m.node.Ready()
	m.convert.reset()
	out = replication.Ready{
		Entries:   m.convert.convert(rd.Entries),
		Committed: m.convert.convert(rd.CommittedEntries),
		MustSync:  rd.MustSync,
	}
	if !etcdraft.IsEmptyHardState(rd.HardState) {
		out.HardState = m.ballot.hardState(rd.HardState)
	}
	if !etcdraft.IsEmptySnap(rd.Snapshot) {
		if out.Snapshot = m.offers.taken(rd.Snapshot); out.Snapshot == nil {
			m.broken("the Raft library accepted a snapshot at index %d that was never received",
				rd.Snapshot.GetMetadata().GetIndex())
		}
		out.MustSync = true
		m.storage.members.Configuration = out.Snapshot.Config
		m.rounds.reset(m.node.Status().Config.Voters)
	}
	m.offers = nil
	committedChange := m.storage.members.note(out.Committed)
	if committedChange { // the change may remove this leader, so its commit notices must not wait
		m.notices.await(m.now, replication.Awaited{Index: m.status.Commit})
	}
	m.messages(&rd, &out)
	m.release(&out)
	if committedChange {
		m.persistCommit(&out)
	}
	m.end(&out)
	m.status.Pending = m.node.HasReady()
	return out, true
}

// ballot caches the replica's current Raft vote, together with its encoding for HardState.Body.
type ballot struct {
	vote uint64
	body string
}

// hardState converts the Raft library's hard state to a replication.HardState. It reuses the cached
// encoding of the vote unless the vote has changed.
func (b *ballot) hardState(hs *pb.HardState) replication.HardState {
	if vote := hs.GetVote(); vote != b.vote || b.body == "" {
		*b = ballot{vote, encodeVote(vote)}
	}
	return replication.HardState{Term: hs.GetTerm(), Commit: hs.GetCommit(), Body: b.body}
}

// offers holds the metadata of the snapshots received since the last Ready.
type offers []*replication.SnapshotMeta

// taken finds the metadata for the snapshot s, which the Raft library has accepted. It returns nil
// if the list does not include s.
func (o offers) taken(s *pb.Snapshot) *replication.SnapshotMeta {
	i := slices.IndexFunc(o, func(meta *replication.SnapshotMeta) bool {
		return meta.Mark == base.LogMark{Index: s.GetMetadata().GetIndex(), Term: s.GetMetadata().GetTerm()}
	})
	if i < 0 {
		return nil
	}
	return o[i]
}

// end updates the last log index and term in m.status. It takes them from rd, because the Raft
// library exposes them nowhere else.
func (m *Machine) end(rd *replication.Ready) {
	end := base.LogMark{Index: m.status.LastIndex, Term: m.status.LastTerm}
	if rd.Snapshot != nil {
		end = rd.Snapshot.Mark
	}
	if n := len(rd.Entries); n > 0 {
		end = base.LogMark{Index: rd.Entries[n-1].Index, Term: rd.Entries[n-1].Term}
	}
	if m.status.IsLeader && (end.Index != m.status.LastIndex || end.Term != m.status.LastTerm) {
		m.broken("the log ends at index %d in term %d, but the last proposal was assigned index %d in term %d",
			end.Index, end.Term, m.status.LastIndex, m.status.LastTerm)
	}
	m.status.LastIndex, m.status.LastTerm = end.Index, end.Term
	m.logEnd = logEnd{end.Index, end.Index}
}

// messages sorts the Raft library's messages into two lists. The host can send out.Early at once,
// but must write the log before it sends out.Late. The library also addresses some messages to
// itself. The Machine holds those back until the host has saved or applied the corresponding
// entries.
func (m *Machine) messages(rd *etcdraft.Ready, out *replication.Ready) {
	if n := len(rd.Messages); n > 0 {
		out.Early = make([]replication.Outgoing, 0, n)
	}
	for _, msg := range rd.Messages {
		switch msg.GetTo() {
		case etcdraft.LocalAppendThread:
			m.saving(msg, rd, out)
		case etcdraft.LocalApplyThread:
			last := out.Committed[len(out.Committed)-1].Index
			m.applying = append(m.applying, applying{last, msg.GetResponses()[0]})
		default:
			if !m.status.IsLeader || !m.notices.hold(m.now, msg) {
				out.Early = append(out.Early, m.message(msg))
			}
		}
	}
}

// release adds delayed commit notices to `out` once they are due. A commit notice is a message that
// only tells a follower the new commit index. It also adds the messages that wake the group, and
// those of a thrifty round.
func (m *Machine) release(out *replication.Ready) {
	m.rouse(out)
	m.sendThrifty(out)
	for _, msg := range m.notices.release(m.now) {
		// The follower may have been removed while the notice was delayed.
		if _, member := m.storage.members.Member(base.ReplicaID(msg.GetTo())); member {
			out.Early = append(out.Early, m.message(msg))
		}
	}
}

// saving handles msg, in which the Raft library requests a log write, and adds the write to `out`.
// It skips the write if only the commit index has changed and no message is waiting for the write.
func (m *Machine) saving(msg *pb.Message, rd *etcdraft.Ready, out *replication.Ready) {
	s := save{entries: rd.Entries, snapshot: out.Snapshot}
	for _, r := range msg.GetResponses() {
		switch {
		case r.GetTo() == uint64(m.opts.Replica):
			s.then = append(s.then, r)
		case r.GetType() == pb.MsgPreVoteResp && !r.GetReject():
			// A pre-vote promises nothing. If it waited, two rivals would both become candidates
			// when the later of their saves ends, and so split the vote.
			out.Early = append(out.Early, m.message(r))
		default:
			out.Late = append(out.Late, m.message(r))
		}
	}
	out.Save = rd.MustSync || len(msg.GetResponses()) > 0
	if out.Save {
		m.saves = append(m.saves, s)
	}
}

func (m *Machine) message(in *pb.Message) replication.Outgoing {
	to := base.ReplicaID(in.GetTo())
	own := body{
		kind: in.GetType(), term: in.GetTerm(), commit: in.GetCommit(), hint: in.GetRejectHint(),
		reject: in.GetReject(), transfer: string(in.Context) == transferContext,
	}
	current := own.term == m.status.Term
	var snapshot *replication.SnapshotMeta
	switch own.kind {
	case pb.MsgApp, pb.MsgHeartbeat:
		// Record the send time only for a message of the current term. The leader's lease is
		// calculated from send times, and a message from an earlier term must not extend it.
		if current && m.status.IsLeader {
			m.rounds.sent = max(m.rounds.sent, m.now)
			own.round = m.now
			if own.kind == pb.MsgHeartbeat {
				m.sleep.announce(m.now, &own)
			}
		}
	case pb.MsgAppResp, pb.MsgHeartbeatResp:
		if current && m.status.Leader == to {
			own.round = m.rounds.handled
			own.declines = m.declines()
		}
	case pb.MsgSnap:
		// The host will send a snapshot of the state that is applied now, so the metadata must
		// describe that state. More entries may have been applied since the Raft library requested
		// the snapshot.
		snapshot = &replication.SnapshotMeta{Mark: m.storage.applied, Config: m.storage.members.Configuration}
	}
	m.addCommitMark(&own)
	node := m.storage.members.nodeOf(to)
	return replication.Outgoing{Node: node, Urgent: m.urgent(own.kind, node), Message: replication.Message{
		Range: m.opts.Range, From: m.opts.Replica, To: to,
		Protocol: base.ProtocolRaft, Epoch: m.storage.members.Epoch,
		Prev:     base.LogMark{Index: in.GetIndex(), Term: in.GetLogTerm()},
		Entries:  m.convert.convert(in.Entries),
		Snapshot: snapshot,
		Body:     m.bodies.Keep(own.append(m.bodies.Room(maxBody))),
	}}
}

// urgent reports whether a message may overtake the entries that wait for the same node.
func (m *Machine) urgent(kind pb.MessageType, to base.NodeID) bool {
	switch kind {
	case pb.MsgApp, pb.MsgSnap:
		return false
	case pb.MsgAppResp, pb.MsgHeartbeatResp, pb.MsgVoteResp, pb.MsgPreVoteResp:
		return true
	}
	// A replica whose entries do not get through must neither stay the leader nor become it.
	return m.opts.MayOvertake(to, m.now)
}

// Saved notifies the Machine that the oldest in-flight save is durable.
func (m *Machine) Saved(now clock.Mono) {
	if len(m.saves) == 0 {
		m.broken("the Saved method was called, but no log write was in flight")
	}
	m.at(now)
	m.flush()
	s := m.saves[0]
	m.saves = slices.Delete(m.saves, 0, 1)
	if s.snapshot != nil {
		m.storage.recent.Forget()
		m.Applied(s.snapshot.Mark) // the snapshot supersedes entries that were not applied yet
	}
	m.storage.saved(s.entries)
	for _, msg := range s.then {
		// The error can be ignored: the Raft library drops messages from an earlier term.
		_ = m.node.Step(msg)
	}
	m.observe()
}

// Applied notifies the Machine that the range's state machine has applied the log up to mark.
func (m *Machine) Applied(mark base.LogMark) {
	m.flush()
	m.storage.applied = mark
	m.install(mark.Index)
	n := 0
	for ; n < len(m.applying) && m.applying[n].last <= mark.Index; n++ {
		_ = m.node.Step(m.applying[n].then)
	}
	m.applying = slices.Delete(m.applying, 0, n)
	if m.timeoutNow != nil && !m.declines() {
		_ = m.node.Step(m.timeoutNow)
	}
	m.observe()
	if m.status.Applied == m.status.Commit {
		m.timeoutNow = nil // a later write would otherwise resume a transfer that the leader has given up
	}
}
