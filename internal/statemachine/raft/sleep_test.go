package raft

import (
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

const testTimeout = testElection * testTick

func (c *cluster) sleepers() (n int) {
	for _, p := range c.peers {
		if p.machine != nil && p.machine.Status().Quiescent {
			n++
		}
	}
	return n
}

func (c *cluster) notify(id base.ReplicaID, n replication.Notice) {
	c.peer(id).machine.Notice(c.clock(c.peer(id)), n)
}

// sleeping returns a group of three that sleeps under the leader 1.
func sleeping(t *testing.T, seed uint64, duty time.Duration) *cluster {
	t.Helper()
	cryptotest.SetGlobalRandom(t, seed)
	c := newCluster(t, seed, 3).startAll()
	c.sleepy, c.duty = true, duty
	c.elect(1)
	if c.run(5 * testTimeout); c.sleepers() != 3 {
		t.Fatalf("only %d replicas sleep", c.sleepers())
	}
	return c
}

// awaitLeader runs until another replica than 1 leads, and returns how long that took.
func (c *cluster) awaitLeader() time.Duration {
	c.t.Helper()
	began := c.now
	for l := c.leader(); l == nil || l.id == 1; l = c.leader() {
		if c.step(); c.now-began > time.Minute {
			c.t.Fatal("the group has no new leader")
		}
	}
	return c.now - began
}

func TestSleepingGroupSendsNothingAndHasNoLease(t *testing.T) {
	c := sleeping(t, 1, 0)
	l, sent, term := c.peer(1), c.sent, c.peer(1).machine.Status().Term
	if c.run(10 * time.Second); c.sent != sent {
		t.Errorf("the group has sent %d messages", c.sent-sent)
	}
	since := c.clock(l)
	if l.machine.Confirm(since, since, false) {
		t.Error("the leader is confirmed without a round")
	}
	if c.run(3 * time.Millisecond); !l.machine.Confirm(c.clock(l), since, false) || c.sleepers() > 0 {
		t.Errorf("one round trip later, the leader is unconfirmed, or %d replicas sleep", c.sleepers())
	}
	if c.run(5 * testTimeout); c.sleepers() != 3 || l.machine.Status().Term != term || c.leader() != l {
		t.Errorf("%d replicas sleep again, and the status is %+v", c.sleepers(), l.machine.Status())
	}
}

// Whatever wakes a healthy group, it keeps its leader, and sleeps again.
func TestWakingKeepsTheLeader(t *testing.T) {
	for name, wake := range map[string]func(*cluster){
		"a proposal":           func(c *cluster) { _, _ = c.propose(c.peer(1), "x") },
		"the leader's host":    func(c *cluster) { c.notify(1, replication.Wake{}) },
		"a follower's host":    func(c *cluster) { c.notify(2, replication.Wake{}) },
		"a read at a follower": func(c *cluster) { c.peer(3).machine.Reads(c.clock(c.peer(3)), 0) },
		"a follower's restart": func(c *cluster) { c.restart(2) },
	} {
		for seed := range uint64(20) {
			c := sleeping(t, seed, 0)
			term, woke := c.peer(1).machine.Status().Term, false
			c.run(time.Duration(seed) * testTick)
			wake(c)
			for end := c.now + 8*testTimeout; c.now < end; c.step() {
				woke = woke || c.sleepers() == 0
			}
			if st := c.peer(1).machine.Status(); !woke || !st.IsLeader || st.Term != term || c.sleepers() != 3 {
				t.Fatalf("%s, seed %d: woke: %v, sleepers: %d, status: %+v", name, seed, woke, c.sleepers(), st)
			}
			c.converged()
		}
	}
}

// A leader that is cut off gets no response that would wake it. It must step down nevertheless, so
// that its requests fail and go to another replica.
func TestLeaderWakesBeforeItsMessagesArrive(t *testing.T) {
	for name, request := range map[string]func(*cluster, *peer){
		"a proposal":     func(c *cluster, l *peer) { _, _ = c.propose(l, "x") },
		"a confirmation": func(c *cluster, l *peer) { l.machine.Confirm(c.clock(l), c.clock(l), false) },
	} {
		c := sleeping(t, 1, 0)
		c.isolate(1)
		request(c, c.peer(1))
		if c.run(3 * testTimeout); c.peer(1).machine.Status().IsLeader {
			t.Errorf("the leader has slept through %s", name)
		}
	}
}

func TestOneWokenFollowerSufficesToReplaceALeader(t *testing.T) {
	var frozen, gone time.Duration
	const seeds = 50
	for seed := range uint64(seeds) {
		c := sleeping(t, seed, 0)
		c.isolate(1)
		c.run(time.Second)
		c.notify(3, replication.Wake{})
		frozen += c.awaitLeader()

		c = sleeping(t, seed, 0)
		c.crash(c.peer(1))
		if c.told(1, time.Second); c.sleepers() != 2 {
			t.Fatal("the report of the leader's exit has woken a group without requests or duties")
		}
		c.notify(3, replication.Wake{})
		gone += c.awaitLeader()
	}
	if frozen/seeds > 2*testTimeout || gone/seeds > 2*testTick {
		t.Errorf("on average, a silent leader is replaced after %v, and a dead one after %v", frozen/seeds, gone/seeds)
	}
}

func TestFollowersWakeForTheDutyOfAFailedLeader(t *testing.T) {
	const duty = 20 * time.Second
	for seed := range uint64(10) {
		c := sleeping(t, seed, duty)
		c.isolate(1)
		if c.run(duty - 3*testTimeout - c.now); c.sleepers() != 3 {
			t.Fatalf("seed %d: only %d replicas sleep long before the duty", seed, c.sleepers())
		}
		if c.awaitLeader(); c.now > duty+2*testTimeout {
			t.Errorf("seed %d: the new leader comes %v after the duty", seed, c.now-duty)
		}
	}
}

func TestRestartedLeaderNeedsOneElectionTimeout(t *testing.T) {
	for seed := range uint64(20) {
		c := sleeping(t, seed, 0)
		c.restart(1)
		if c.run(2*testTimeout + 2*testTick); c.leader() == nil {
			t.Errorf("seed %d: the group has no leader", seed)
		}
	}
}

func TestLeaderSleepsOnlyWithoutFollowersThatCatchUp(t *testing.T) {
	c := sleeping(t, 1, 0)
	c.isolate(3)
	mark, _ := c.propose(c.peer(1), "x")
	if c.run(5 * testTimeout); c.sleepers() != 3 {
		t.Fatalf("beside a silent follower, only %d replicas sleep", c.sleepers())
	}
	c.heal()
	c.notify(3, replication.Wake{})
	if c.run(5 * testTimeout); c.peer(3).applied != mark.Index || c.sleepers() != 3 {
		t.Errorf("the follower has applied %d of %d, and %d replicas sleep", c.peer(3).applied, mark.Index, c.sleepers())
	}

	// This follower responds, but never gets its snapshot.
	c.isolate(3)
	mark, _ = c.propose(c.peer(1), "y")
	c.run(testTimeout)
	c.peer(1).log.truncate(mark.Index)
	c.peer(1).machine.storage.recent.Forget()
	c.slowSnapshots = true
	c.heal()
	if c.run(10 * testTimeout); c.sleepers() > 0 {
		t.Errorf("%d replicas sleep during a snapshot", c.sleepers())
	}
}

func TestSleepingLeaderHandsOverAtOnce(t *testing.T) {
	for seed := range uint64(20) {
		c := sleeping(t, seed, 0)
		c.run(time.Second)
		if c.notify(1, replication.HandOver{To: 3}); c.awaitLeader() > testTick || c.leader().id != 3 {
			t.Errorf("seed %d: replica %d leads", seed, c.leader().id)
		}
	}
}

// The network repeats the leader's last heartbeat after the leader has woken again.
func TestOldHeartbeatPutsNoFollowerToSleep(t *testing.T) {
	c := newCluster(t, 1, 3).startAll()
	c.sleepy = true
	for l := c.elect(1); !l.machine.Status().Quiescent; {
		c.step()
	}
	late := append([]flight(nil), c.flights...)
	c.run(testTick)
	_, _ = c.propose(c.peer(1), "x")
	c.run(testTick)
	c.crash(c.peer(1))
	c.run(testTick)
	c.flights = append(c.flights, late...)
	c.awaitLeader()
}
