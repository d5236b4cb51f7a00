package raft

import (
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// endingMove returns a group that moves from the voters 1, 2 and 3 to the voters 1, 4 and 5, and
// whose replica 3 is lost. Its leader 1 has just proposed to leave the joint configuration.
func endingMove(t *testing.T) *cluster {
	c := quiet(t, 3)
	l := c.elect(1)
	change := func(members []base.ReplicaDescriptor) {
		c.run(100 * time.Millisecond)
		if err := c.change(l, members); err != nil {
			t.Fatal(err)
		}
	}
	change(append(slices.Clone(l.config.Members), c.prepare()))
	c.run(100 * time.Millisecond)
	change(append(slices.Clone(l.config.Members), c.prepare()))
	c.run(time.Second)
	change(with(l, map[base.ReplicaID]base.Role{
		2: base.RoleOutgoing, 3: base.RoleOutgoing, 4: base.RoleIncoming, 5: base.RoleIncoming,
	}))
	c.run(100 * time.Millisecond)
	c.lose(3)
	change(l.config.Settled())
	return c
}

func (c *cluster) lose(id base.ReplicaID) {
	c.crash(c.peer(id))
	c.peer(id).gone = true
}

// Only a replica that has left knows that the joint configuration has ended, and the old voters
// have no quorum any more.
func TestNewVotersLearnTheEndOfAMoveFromAFormerVoter(t *testing.T) {
	for _, level := range []uint32{commitMarkLevel - 1, commitMarkLevel} {
		c := endingMove(t)
		for _, p := range c.peers {
			if p.machine != nil {
				p.machine.opts.FeatureLevel = func() uint32 { return level }
			}
		}
		end := c.peer(1).machine.Status().LastIndex
		for c.peer(4).log.Last() < end || c.peer(5).log.Last() < end {
			c.step()
		}
		c.cut[[2]base.ReplicaID{1, 4}], c.cut[[2]base.ReplicaID{1, 5}] = true, true
		c.run(100 * time.Millisecond)
		if c.peer(2).config.Joint() || !c.peer(4).config.Joint() || !c.peer(5).config.Joint() {
			t.Fatal("the leader must have announced the commit to replica 2, and to no other")
		}
		c.lose(1)
		c.run(6 * time.Second)
		if elected := c.leader() != nil; elected != (level == commitMarkLevel) || c.violation != "" {
			t.Errorf("at level %d, a leader was elected: %v; violation: %q", level, elected, c.violation)
		}
	}
}

// The entry at the mark's index may come from a deposed leader.
func TestCommitMarkCommitsOnlyTheSameEntry(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(100 * time.Millisecond)
	c.isolate(1)
	last, err := c.propose(l, "x")
	if err != nil {
		t.Fatal(err)
	}
	c.run(3 * time.Second)
	commitAfter := func(term uint64) uint64 {
		b := body{kind: pb.MsgPreVoteResp, term: last.Term, reject: true, commit: last.Index, hint: term}
		msg := replication.Message{
			Range: testRange, Protocol: base.ProtocolRaft, From: 2, To: 1, Epoch: l.config.Epoch + 1,
			Body: b.append(nil),
		}
		if err := l.machine.Step(c.clock(l), msg); err != nil {
			t.Fatal(err)
		}
		return l.machine.Status().Commit
	}
	if commitAfter(last.Term+1) == last.Index {
		t.Error("the replica committed an entry of another term")
	}
	if commitAfter(last.Term) != last.Index || l.machine.Status().Leader != 0 {
		t.Errorf("after a matching mark, the status is %+v", l.machine.Status())
	}
}

// A delayed notice would be lost with the leader, or dropped when the change removes it.
func TestLeaderAnnouncesACommittedChangeAtOnce(t *testing.T) {
	c := endingMove(t)
	for c.peer(1).config.Joint() {
		c.step()
	}
	c.lose(1)
	if c.run(100 * time.Millisecond); c.peer(4).config.Joint() || c.peer(5).config.Joint() {
		t.Error("the new voters have not learned of the commit")
	}
}
