package raft

import (
	"testing"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A leader knows which followers would ignore a transfer: one that is within the vote lease after a
// restart, and one whose node is shutting down.
func TestLeaderTracksFollowersThatDecline(t *testing.T) {
	const answered = 5 * testTick // a heartbeat and its answer
	declines := func(l *peer, id base.ReplicaID) bool { return l.machine.rounds.declined[id] }
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(answered)
	if declines(l, 2) || declines(l, 3) {
		t.Fatal("replicas decline for no reason")
	}
	c.restart(2)
	c.peer(3).machine.Notice(0, replication.Retire{})
	c.run(answered)
	if !declines(l, 2) || !declines(l, 3) {
		t.Fatalf("declining: %v, %v", declines(l, 2), declines(l, 3))
	}
	for _, id := range []base.ReplicaID{2, 3} { // it says so because it does
		l.machine.transfer(id)
		c.run(answered)
		if l.machine.transfer(1); c.leader() != l {
			t.Fatalf("replica %d took over", id)
		}
	}
	c.run(testPromise + answered)
	if declines(l, 2) || !declines(l, 3) {
		t.Fatalf("after a promise's time: %v, %v", declines(l, 2), declines(l, 3))
	}
	l.machine.transfer(2)
	c.run(answered)
	if l = c.leader(); l.id != 2 {
		t.Fatalf("replica %d leads", l.id)
	}
	c.run(answered)
	if !declines(l, 3) || declines(l, 1) {
		t.Error("the next leader does not know who declines")
	}
}

// The leader of an idle Raft group always knows which followers are active, and notices when one is
// gone.
func TestLeaderTracksActiveFollowers(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	active := func(id base.ReplicaID) bool { return l.machine.successor(id) == id }
	c.run(5 * testTick)
	for range 500 {
		if c.step(); !active(2) || !active(3) {
			t.Fatalf("at %v, of two that answer: %v, %v", c.now, active(2), active(3))
		}
	}
	c.isolate(2)
	if c.run(2 * testElection * testTick); active(2) || !active(3) {
		t.Errorf("once one is cut off: %v, %v", active(2), active(3))
	}
}

// After an aborted transfer the leader accepts proposals again but has no lease, because the target
// may still campaign.
func TestAbortedTransferLeavesLeaderWithoutLease(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(100 * time.Millisecond)
	c.isolate(2)
	l.machine.transfer(2)
	if _, err := c.propose(l, "a"); err == nil || l.machine.Status().Successor != 2 {
		t.Fatalf("while handing over to %d: %v", l.machine.Status().Successor, err)
	}
	l.machine.transfer(1)
	if _, err := c.propose(l, "a"); err != nil || l.machine.Status().Successor != 0 || c.holds(l) {
		t.Fatalf("called off: %v, successor %d, lease %v", err, l.machine.Status().Successor, c.holds(l))
	}
	c.run(time.Second)
	if c.leader() != l || c.holds(l) {
		t.Error("the leader lost its place, or has a lease again in the same term")
	}
}

// A leader chooses the replica that can take over soonest, and only one that can do so immediately.
func TestSuccessorSelection(t *testing.T) {
	const while = 5 * testTick
	lag := func(entries int) func(*cluster, *peer) {
		return func(c *cluster, l *peer) {
			c.isolate(2)
			for range entries {
				_, _ = c.propose(l, "x")
			}
			c.run(while)
		}
	}
	restart := func(c *cluster, _ *peer) { c.restart(2); c.run(while) }
	for _, tc := range []struct {
		name         string
		before       func(*cluster, *peer)
		wanted, want base.ReplicaID
	}{
		{"the wanted one", func(*cluster, *peer) {}, 3, 3},
		{"the longest log", lag(1), 0, 3},
		{"the wanted one, a little behind", lag(1), 2, 2},
		{"not one that is far behind", lag(maxSuccessorLag + 1), 2, 0},
		{"not one that is silent", func(c *cluster, _ *peer) { c.isolate(2); c.run(5 * while) }, 2, 0},
		{"not one that has just restarted", restart, 0, 3},
		{"not though it is wanted", restart, 2, 0},
		{"not one that needs a snapshot", func(c *cluster, l *peer) {
			lag(1)(c, l)
			l.log.truncate(l.applied)
			l.machine.storage.recent.Forget()
			c.slowSnapshots = true
			c.heal()
			c.run(while)
		}, 2, 0},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := quiet(t, 3)
			l := c.elect(1)
			c.run(while)
			tc.before(c, l)
			if got := l.machine.successor(tc.wanted); got != tc.want {
				t.Errorf("asks %d, want %d", got, tc.want)
			}
		})
	}
	t.Run("not a learner", func(t *testing.T) {
		c := newCluster(t, 1, 3)
		for _, p := range c.peers {
			p.config.Members = voters(1, 2, 3)
			p.config.Members[1].Role = base.RoleLearner
		}
		l := c.startAll().elect(1)
		c.run(while)
		if got, other := l.machine.successor(2), l.machine.successor(0); got != 0 || other != 3 {
			t.Errorf("asks %d, and %d if it may choose", got, other)
		}
	})
}

// A target that fails to take over blocks proposals only briefly. The next transfer prefers another
// replica.
func TestFailedHandoverIsAborted(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(5 * testTick)
	ask := func() base.ReplicaID {
		l.machine.Notice(c.clock(l), replication.HandOver{})
		return l.machine.Status().Successor
	}
	first := ask()
	c.isolate(first)
	if again := ask(); first == 0 || again != first {
		t.Fatalf("asked %d, then %d", first, again)
	}
	c.run((handoverTimeoutTicks - 1) * testTick)
	if _, err := c.propose(l, "x"); fault.KindOf(err) != fault.NotLeader {
		t.Fatalf("while the successor may still take over: %v", err)
	}
	c.run(2 * testTick)
	if _, err := c.propose(l, "x"); err != nil {
		t.Fatalf("%d ticks later: %v", handoverTimeoutTicks, err)
	}
	c.heal()
	c.run(5 * testTick)
	if next := ask(); next == first || next == 0 {
		t.Errorf("asks %d first, then %d", first, next)
	}
}

// After a transfer, the former leader reports its successor until it learns of the new leader.
func TestAFormerLeaderNamesItsSuccessor(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(5 * testTick)
	l.machine.Notice(c.clock(l), replication.HandOver{To: 3})
	for l.machine.Status().IsLeader {
		if st := l.machine.Status(); st.Successor != 3 {
			t.Fatalf("while it hands over: %+v", st)
		}
		c.step()
	}
	if st := l.machine.Status(); st.Leader != 0 || st.Successor != 3 {
		t.Fatalf("before the other leads: %+v", st)
	}
	if r := l.machine.Reads(c.clock(l), c.clock(l)); r.Way != replication.ReadElsewhere || r.Replica != 3 {
		t.Fatalf("reads meanwhile: %+v", r)
	}
	c.run(5 * testTick)
	if st := l.machine.Status(); st.Leader != 3 || st.Successor != 0 {
		t.Fatalf("once it does: %+v", st)
	}
}

// A leader that is being removed transfers leadership as soon as it has applied the change. If the
// target has not applied it yet, it campaigns once it has, without a second request.
func TestSuccessorCampaignsAfterApplyingMembershipChange(t *testing.T) {
	c := quiet(t, 3)
	l, next := c.elect(1), c.peer(2)
	c.run(5 * testTick)
	if err := c.change(l, with(l, map[base.ReplicaID]base.Role{1: base.RoleOutgoing})); err != nil {
		t.Fatal(err)
	}
	asked := false
	c.everyTurn = func(m *Machine) {
		st := m.Status()
		if m != next.machine || asked || st.Commit == st.Applied {
			return
		}
		asked = true
		if err := m.Step(c.clock(next), message(1, 2, body{kind: pb.MsgTimeoutNow, term: st.Term})); err != nil ||
			m.Status().Term != st.Term {
			t.Errorf("before it has applied the change: %v, %+v", err, m.Status())
		}
	}
	if c.run(2 * testTick); !asked || !next.machine.Status().IsLeader {
		t.Errorf("asked: %v, then %+v", asked, next.machine.Status())
	}
}

// A replica that has lost contact with its leader is asking for pre-votes. In that state, the Raft
// library ignores a request to take over.
func TestIgnoredTransferDoesNotStartALaterElection(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(5 * testTick)
	c.isolate(2)
	c.run(time.Second)
	next, term := c.peer(2), l.machine.Status().Term
	if err := next.machine.Step(c.clock(next), message(1, 2, body{kind: pb.MsgTimeoutNow, term: term})); err != nil {
		t.Fatal(err)
	}
	c.heal()
	c.run(time.Second)
	if _, err := c.propose(l, "much later"); err != nil {
		t.Fatal(err)
	}
	c.run(5 * testTick)
	if st := l.machine.Status(); !st.IsLeader || st.Term != term {
		t.Errorf("the leader of term %d is now %+v", term, st)
	}
}
