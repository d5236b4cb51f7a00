package raft

import (
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Changes of members. A change is an entry of the log, and a replica follows it from when it has
// applied the entry. replication.Configuration.After says which changes there are and when one is
// void; the state machine asks it too, so both agree.

// members is a replica's configuration, with the changes that are under way.
type members struct {
	replication.Configuration
	changed   uint64       // where this term's latest change stands, at the leader
	committed []base.Entry // changes that are not applied yet
	// unknownSender is the last sender that is no member as far as this replica knows. It may be a new
	// one.
	unknownSender base.ReplicaDescriptor
}

// nodeOf returns the node of a replica; 0 if it is unknown.
func (s *members) nodeOf(id base.ReplicaID) base.NodeID {
	if node := s.NodeOf(id); node != 0 || id != s.unknownSender.Replica {
		return node
	}
	return s.unknownSender.Node
}

// stays says whether a replica votes once the changes under way are done.
func (s *members) stays(id base.ReplicaID) bool {
	r, _ := s.Member(id)
	return r.Role.Stays()
}

// check refuses a change that would be void, or that a leader must not make. There is one at a
// time, so everything up to idle must be applied: the change before, and all that earlier leaders
// may have left.
func (s *members) check(data []byte, leader base.ReplicaID, applied, idle uint64) *fault.Error {
	var change replication.Change
	err := change.Decode(data)
	switch _, ok := s.After(&change); {
	case err != nil:
		return fault.As(err)
	case applied < idle:
		return fault.New(fault.Busy, "its members are being changed").WithRemedy("try again")
	case s.Joint() && !s.stays(leader):
		// The others may lack the end of this replica's log. Once it has left the group, they would
		// need its vote and not get it.
		return fault.New(fault.Busy, "replica %d leaves the group, and must hand over before", leader)
	case !ok:
		return fault.New(fault.Invalid, "members %v cannot follow %v at epoch %d", change.Members, s.Members, s.Epoch)
	}
	return nil
}

// note notes the changes among committed entries, and says whether there are any.
func (s *members) note(committed []base.Entry) bool {
	before := len(s.committed)
	for i := range committed {
		if committed[i].Type == base.EntryConfiguration {
			s.committed = append(s.committed, committed[i])
		}
	}
	return len(s.committed) > before
}

// persistCommit has the commit index saved, because a change of members was committed. Replicas that
// left the group may soon be gone for good, and with them the votes that a restarted replica would
// need if it knew only the members before.
func (m *Machine) persistCommit(out *replication.Ready) {
	if out.HardState.Term == 0 {
		out.HardState = replication.HardState{Term: m.status.Term, Commit: m.status.Commit, Body: m.ballot.body}
	}
	if out.MustSync = true; !out.Save {
		out.Save = true
		m.saves = append(m.saves, save{})
	}
}

// install follows the changes of members that are applied now.
func (m *Machine) install(applied uint64) {
	for s := &m.storage.members; len(s.committed) > 0 &&
		s.committed[0].Index <= applied; s.committed = s.committed[1:] {
		var change replication.Change
		err := change.Decode(s.committed[0].Data)
		if err != nil {
			m.broken("entry %d: %v", s.committed[0].Index, err)
		}
		if next, ok := s.After(&change); ok {
			m.node.ApplyConfChange(confChange(s.Configuration, next))
			s.Configuration = next
			m.rounds.change(m.node.Status().Config.Voters)
		}
	}
}

// confChange returns a change in upstream's words.
func confChange(from, to replication.Configuration) *pb.ConfChangeV2 {
	cc := &pb.ConfChangeV2{}
	if from.Joint() {
		return cc // which leaves the joint configuration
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

// confState returns a configuration in upstream's words.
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
		if member.Role.Stays() {
			cs.Voters = append(cs.Voters, id)
		}
		if joint && member.Role != base.RoleIncoming {
			cs.VotersOutgoing = append(cs.VotersOutgoing, id)
		}
	}
	return cs
}

// Upstream reads the data of an entry that changes members when a leader appends it, as one of its
// own messages. So the data goes into a field of such a message.

const contextField = 3<<3 | 2 // of a ConfChangeV2

func wrapChange(data []byte) []byte { return codec.AppendBytes([]byte{contextField}, data) }

// decodeWrapped returns the data that wrapChange got; nil for any other bytes.
func decodeWrapped(b []byte) []byte {
	r := codec.NewReader(b)
	field, data := r.Byte(), r.Bytes()
	if field != contextField || r.End("a change of members") != nil {
		return nil
	}
	return data
}
