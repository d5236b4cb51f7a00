package raft

import (
	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
)

// A membership change takes effect when it is applied, and only a leader announces commits. If the
// leader stops right after it has committed a change, the others still use the old configuration,
// whose quorum may no longer exist. They could then neither elect a leader nor learn of the commit.
// Pre-votes and their responses therefore carry a commit mark: the index and term of the last entry
// that their sender has applied.

// commitMarkLevel is the feature level that introduced commit marks.
const commitMarkLevel = 10

func carriesCommitMark(kind pb.MessageType) bool {
	return kind == pb.MsgPreVote || kind == pb.MsgPreVoteResp
}

// addCommitMark adds this replica's commit mark to a message that can carry one.
func (m *Machine) addCommitMark(b *body) {
	if carriesCommitMark(b.kind) && m.opts.HasLevel(commitMarkLevel) {
		b.commit, b.hint = m.storage.applied.Index, m.storage.applied.Term
	}
}

// followCommitMark commits the log up to a message's commit mark, if the log has that entry. By
// Raft's log matching property, the log then equals the sender's committed log up to there.
//
// This ends a pre-vote of this replica, so it happens only if the sender has a newer configuration,
// and never to a candidate, whose election is about to be decided.
func (m *Machine) followCommitMark(msg *received) {
	behind := msg.Epoch > m.storage.members.Epoch && msg.commit > m.status.Commit
	if !carriesCommitMark(msg.kind) || !behind || m.status.Leader != 0 {
		return
	}
	if m.node.BasicStatus().RaftState == etcdraft.StateCandidate {
		return
	}
	// The Raft library takes a commit index only from a leader's message. An empty append makes it
	// compare the terms. The replica poses as the sender, so that no response leaves it.
	self := new(uint64(m.opts.Replica))
	_ = m.node.Step(&pb.Message{
		Type: pb.MsgApp.Enum(), From: self, To: self, Term: new(m.status.Term),
		Index: new(msg.commit), LogTerm: new(msg.hint), Commit: new(msg.commit),
	})
	_ = m.node.ForgetLeader()
	m.observe()
}
