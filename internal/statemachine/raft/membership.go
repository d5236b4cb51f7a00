package raft

import (
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// This file handles membership changes. A change is a log entry, and takes effect on a replica when
// that replica applies it. The method replication.Configuration.After decides whether a change is
// valid or ignored. The range's state machine calls the same method, so it always has the same
// member list as this package.

// members is a replica's current configuration, together with the membership changes in progress.
type members struct {
	replication.Configuration
	changed   uint64       // on the leader, the log index of the latest membership change in this term
	committed []base.Entry // changes that are committed but not applied yet
	// unknownSender is the last replica that sent a message although it was not in the
	// configuration. The sender could be a new member. Responses to it need the ID of its node,
	// which is known only from this field.
	unknownSender base.ReplicaDescriptor
}

// nodeOf returns the node of a replica, or 0 if it is unknown.
func (s *members) nodeOf(id base.ReplicaID) base.NodeID {
	if node := s.NodeOf(id); node != 0 || id != s.unknownSender.Replica {
		return node
	}
	return s.unknownSender.Node
}

// stays reports whether a replica will be a voter after the current membership change.
func (s *members) stays(id base.ReplicaID) bool {
	r, _ := s.Member(id)
	return r.Role.IsNewVoter()
}

// check rejects a membership change if it is invalid, or if the leader must not propose it now.
// Only one change is allowed at a time. The leader must therefore first apply the previous change,
// and all entries of earlier leaders. It has done so once `applied` has reached the log index
// `idle`.
func (s *members) check(data []byte, leader base.ReplicaID, applied, idle uint64) *fault.Error {
	var change replication.Change
	err := change.Decode(data)
	switch _, ok := s.After(&change); {
	case err != nil:
		return fault.As(err)
	case applied < idle:
		return fault.New(fault.Busy, "another membership change of the range is in progress").
			WithRemedy("retry when that change has finished")
	case s.Joint() && !s.stays(leader):
		// The leader must not remove itself yet, because the other replicas may lack its newest log
		// entries. They might then need its vote to elect a new leader, and a removed replica
		// cannot give that vote.
		return fault.New(fault.Busy, "replica %d must transfer leadership before it leaves the Raft group", leader)
	case !ok:
		return fault.New(fault.Invalid,
			"invalid membership change: the members %v cannot replace the current members %v of epoch %d",
			change.Members, s.Members, s.Epoch)
	}
	return nil
}

// note remembers the membership changes among committed entries, and reports whether there were
// any.
func (s *members) note(committed []base.Entry) bool {
	before := len(s.committed)
	for i := range committed {
		if committed[i].Type == base.EntryConfiguration {
			s.committed = append(s.committed, committed[i])
		}
	}
	return len(s.committed) > before
}

// persistCommit requests an fsync of the commit index after a membership change has been committed.
// Without the fsync, this replica could restart with the old configuration. It could then wait
// forever for votes from replicas that no longer exist.
func (m *Machine) persistCommit(out *replication.Ready) {
	if out.HardState.Term == 0 {
		out.HardState = replication.HardState{Term: m.status.Term, Commit: m.status.Commit, Body: m.ballot.body}
	}
	if out.MustSync = true; !out.Save {
		out.Save = true
		m.saves = append(m.saves, save{})
	}
}

// install tells the Raft library about the committed membership changes whose index is at most
// `applied`.
func (m *Machine) install(applied uint64) {
	for s := &m.storage.members; len(s.committed) > 0 &&
		s.committed[0].Index <= applied; s.committed = s.committed[1:] {
		var change replication.Change
		err := change.Decode(s.committed[0].Data)
		if err != nil {
			m.broken("cannot decode the membership change in committed entry %d: %v", s.committed[0].Index, err)
		}
		if next, ok := s.After(&change); ok {
			m.node.ApplyConfChange(confChange(s.Configuration, next))
			s.Configuration = next
			m.rounds.change(m.node.Status().Config.Voters)
		}
	}
}

// confChange converts the difference between two configurations to the Raft library's format.
func confChange(from, to replication.Configuration) *pb.ConfChangeV2 {
	cc := &pb.ConfChangeV2{}
	if from.Joint() {
		return cc // an empty change makes the library exit the joint configuration
	}
	add := func(t pb.ConfChangeType, id base.ReplicaID) {
		cc.Changes = append(cc.Changes, &pb.ConfChangeSingle{Type: t.Enum(), NodeId: new(uint64(id))})
	}
	for _, r := range to.Members {
		was, _ := from.Member(r.Replica)
		switch {
		case was.Role == r.Role:
		case r.Role == base.RoleIncoming:
			add(pb.ConfChangeAddNode, r.Replica)
		case r.Role == base.RoleOutgoing:
			add(pb.ConfChangeRemoveNode, r.Replica)
		default:
			add(pb.ConfChangeAddLearnerNode, r.Replica)
		}
	}
	for _, r := range from.Members {
		if _, stays := to.Member(r.Replica); !stays {
			add(pb.ConfChangeRemoveNode, r.Replica)
		}
	}
	if to.Joint() {
		cc.Transition = pb.ConfChangeTransitionJointExplicit.Enum()
	}
	return cc
}

// confState converts a configuration to the Raft library's format.
func confState(c replication.Configuration) *pb.ConfState {
	cs := &pb.ConfState{AutoLeave: new(false)}
	joint := c.Joint()
	for _, member := range c.Members {
		id := uint64(member.Replica)
		switch member.Role {
		case base.RoleLearner:
			cs.Learners = append(cs.Learners, id)
			continue
		case base.RoleDemoting:
			cs.LearnersNext = append(cs.LearnersNext, id)
		}
		if member.Role.IsNewVoter() {
			cs.Voters = append(cs.Voters, id)
		}
		if joint && member.Role != base.RoleIncoming {
			cs.VotersOutgoing = append(cs.VotersOutgoing, id)
		}
	}
	return cs
}

// The Raft library expects a configuration entry to hold a ConfChangeV2 protobuf, and parses it
// when a leader appends the entry. Almanac has its own encoding for membership changes, so it
// stores that encoding in the protobuf's Context field.

const contextField = 3<<3 | 2 // protobuf tag of ConfChangeV2.context: field 3, length-delimited

func wrapChange(data []byte) []byte { return codec.AppendBytes([]byte{contextField}, data) }

// decodeWrapped reverses wrapChange. It returns nil if b is malformed.
func decodeWrapped(b []byte) []byte {
	r := codec.NewReader(b)
	field, data := r.Byte(), r.Bytes()
	if field != contextField || r.End("a membership change") != nil {
		return nil
	}
	return data
}
