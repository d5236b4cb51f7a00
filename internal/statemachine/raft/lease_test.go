package raft

import (
	"testing"
	"testing/cryptotest"
	"time"

	"go.etcd.io/raft/v3/quorum"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

const (
	testPromise = (testElection - 1) * testTick
	testLease   = testPromise / 10 * 9
)

func quiet(t *testing.T, n int) *cluster {
	cryptotest.SetGlobalRandom(t, 1)
	return newCluster(t, 1, n).startAll()
}

func (c *cluster) holds(p *peer) bool {
	p.machine.at(c.clock(p))
	return p.machine.leased()
}

// confirmed asks for a quorum's word that a replica led at since or later.
func (c *cluster) confirmed(p *peer, since clock.Mono) bool {
	return p.machine.Confirm(c.clock(p), since, true)
}

func TestLeaseIsCountedFromTheSendTime(t *testing.T) {
	c := quiet(t, 3)
	c.latency = func() time.Duration { return 15 * time.Millisecond }
	l := c.peer(1)
	l.machine.campaign()
	for !l.machine.Status().IsLeader {
		c.step()
	}
	elected := c.clock(l)
	for l.machine.leaseUntil() == 0 {
		if c.holds(l) {
			t.Fatal("lease before a round came back")
		}
		c.step()
	}
	if d := c.clock(l).Sub(elected); d < 30*time.Millisecond {
		t.Fatalf("lease %v after the election, before a round trip", d)
	}
	if until := l.machine.leaseUntil(); until > elected.Add(testLease+time.Millisecond) {
		t.Fatalf("lease until %v after the send", until.Sub(elected))
	}
}

// A hypervisor pauses the leader's machine, which stops its monotonic clock. The wall clock is
// corrected afterwards.
func TestAPausedMachineHoldsNoLease(t *testing.T) {
	cryptotest.SetGlobalRandom(t, 1)
	c := newCluster(t, 1, 3)
	var leaps clock.Leaps
	c.options = func(o *Options) {
		if o.Replica == 1 {
			o.Steady = leaps.Steady
		}
	}
	l := c.startAll().elect(1)
	holds := func() bool {
		now := c.clock(l)
		leaps.Compare(c.now-time.Duration(now), now)
		return c.holds(l)
	}
	holds()
	c.run(100 * time.Millisecond)
	if !holds() {
		t.Fatal("no lease before the pause")
	}
	pause := 2 * time.Second
	l.paused = c.now + pause
	c.run(pause - time.Millisecond)
	if !c.peer(2).machine.Status().IsLeader && !c.peer(3).machine.Status().IsLeader {
		t.Fatal("nobody took over")
	}
	l.skew -= pause - time.Millisecond
	now := c.clock(l)
	if holds() || l.machine.Reads(now, now).Way == replication.ReadHere {
		t.Error("the old leader serves a read")
	}
}

func TestLeaseNeedsAQuorum(t *testing.T) {
	c := quiet(t, 5)
	l := c.elect(1)
	c.run(100 * time.Millisecond)
	if !c.holds(l) {
		t.Fatal("no lease with everyone there")
	}
	c.isolate(1, 2, 3)
	c.run(2 * testLease)
	if !c.holds(l) {
		t.Fatal("no lease with two of four followers")
	}
	c.isolate(1, 4)
	c.run(testLease + testTick)
	if c.holds(l) {
		t.Fatal("lease with one of four followers")
	}
	since := c.clock(l)
	c.confirmed(l, since)
	c.run(10 * time.Millisecond)
	if c.confirmed(l, since) {
		t.Fatal("confirmed by one of four followers")
	}
}

func TestConfirm(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(20 * time.Millisecond)
	since := c.clock(l)
	if !l.machine.Confirm(since, since, false) || l.machine.Status().Pending {
		t.Fatal("a lease does not confirm")
	}
	if c.confirmed(l, since) {
		t.Fatal("confirmed by a round before anyone answered")
	}
	c.run(3 * time.Millisecond)
	if !c.confirmed(l, since) || l.machine.Status().Pending {
		t.Fatal("not confirmed after a round trip")
	}
	if f := c.peer(2); f.machine.Confirm(c.clock(f), 1, false) || f.machine.Status().Pending {
		t.Fatal("a follower confirms")
	}
}

// Callers of Confirm share the next round if none is in flight. A caller that needs a later instant
// than the round in flight waits for the following round.
func TestRoundsAreShared(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	for l.machine.rounds.sent != c.clock(l) {
		c.step()
	}
	// After a tick, the round is not thrifty. The next regular heartbeat comes after all of this.
	c.run(testTick)
	c.latency = func() time.Duration { return 3 * time.Millisecond }
	began := make(map[clock.Mono]bool) // by the time that the heartbeats say
	var asked []clock.Mono
	for range 7 { // one millisecond each, and a round takes seven
		asked = append(asked, c.clock(l))
		for _, since := range append(asked, asked...) { // asking twice begins no second round
			if c.confirmed(l, since) {
				t.Fatalf("confirmed since %v before a round trip", since)
			}
		}
		c.step()
		for _, f := range c.flights {
			if b := bodyOf(f.msg); b.kind == pb.MsgHeartbeat && b.round > asked[0] {
				began[b.round] = true
			}
		}
	}
	if len(began) != 1 {
		t.Fatalf("%d rounds for all that asked within one", len(began))
	}
	if !c.confirmed(l, asked[0]) || c.confirmed(l, asked[6]) || c.confirmed(l, asked[2]) {
		t.Fatal("a round confirms what came before it, and nothing else")
	}
	c.run(8 * time.Millisecond)
	for _, since := range asked {
		if !c.confirmed(l, since) {
			t.Fatalf("the second round does not confirm %v", since)
		}
	}
}

func TestReadsAreServedByTheLeader(t *testing.T) {
	c := quiet(t, 3)
	reads := func(id base.ReplicaID) replication.Reads {
		now := c.clock(c.peer(id))
		return c.peer(id).machine.Reads(now, now)
	}
	if r := reads(2); r.Way != replication.ReadNowhere {
		t.Errorf("before there is a leader: %+v", r)
	}
	l := c.elect(1)
	c.run(20 * time.Millisecond)
	if r := reads(2); r.Way != replication.ReadElsewhere || r.Replica != 1 {
		t.Errorf("at a follower: %+v", r)
	}
	if r := reads(1); r.Way != replication.ReadHere || r.Index != l.machine.Status().Commit {
		t.Errorf("at the leader: %+v", r)
	}
	l.machine.rounds.transferred = true
	if r := reads(1); r.Way != replication.ReadLater {
		t.Errorf("at a leader without a lease: %+v", r)
	}
	since := c.clock(l)
	c.run(3 * time.Millisecond)
	if r := l.machine.Reads(c.clock(l), since); r.Way != replication.ReadHere {
		t.Errorf("once a quorum answered: %+v", r)
	}
}

func TestNoLeaseAfterTransfer(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(100 * time.Millisecond)
	term := l.machine.Status().Term
	l.machine.transfer(9)
	l.machine.transfer(1)
	if !c.holds(l) {
		t.Fatal("a transfer to nobody cost the lease")
	}
	c.cut[[2]base.ReplicaID{1, 2}] = true // the request is lost
	l.machine.transfer(2)
	if c.holds(l) {
		t.Fatal("lease right after the transfer began")
	}
	c.run(time.Millisecond)
	c.heal()
	c.run(500 * time.Millisecond)
	st := l.machine.Status()
	if !st.IsLeader || st.Term != term {
		t.Fatalf("the transfer was lost, yet %+v", st)
	}
	if c.holds(l) {
		t.Fatal("lease in the rest of the term")
	}
	if _, err := c.propose(l, "a"); err != nil {
		t.Fatalf("proposals after a failed transfer: %v", err)
	}
	l.machine.transfer(2)
	c.run(100 * time.Millisecond)
	if l = c.leader(); l.id != 2 || !c.holds(l) {
		t.Fatalf("replica %d leads, lease %v", l.id, c.holds(l))
	}
	l.machine.transfer(1)
	c.run(100 * time.Millisecond)
	if l = c.leader(); l.id != 1 || !c.holds(l) {
		t.Fatal("no lease in a later term")
	}
}

func TestSoleVoterAlwaysHoldsTheLease(t *testing.T) {
	c := quiet(t, 1)
	c.elect(1)
	c.run(time.Second)
	l := c.peer(1)
	if !c.holds(l) || !c.confirmed(l, c.clock(l)) {
		t.Fatal("sole voter without lease")
	}
	c.restart(1)
	l.machine.campaign()
	c.run(time.Millisecond)
	if !c.holds(l) {
		t.Fatal("a restarted sole voter waits")
	}
}

// TestRestartRule restarts a replica, which loses its vote lease. Without the voting delay after a
// restart, it would elect a rival while the old leader holds its lease.
func TestRestartRule(t *testing.T) {
	for _, rule := range []bool{true, false} {
		c := quiet(t, 3)
		if !rule {
			c.afterRestart = func(m *Machine) { m.voteLease.withheldUntil = 0 }
		}
		old := c.elect(1)
		c.isolate(3)
		for c.peer(3).machine.Status().Leader != 0 || c.now.Milliseconds()%20 != 0 {
			c.step()
		}
		c.heal()
		c.isolate(1) // its lease has most of its time left
		c.flights = nil
		if left := old.machine.leaseUntil().Sub(c.clock(old)); left < testLease/2 {
			t.Fatalf("bad script: %v left of the lease", left)
		}
		c.restart(2)
		at := c.now
		c.peer(3).machine.campaign()
		c.run(testLease / 2)
		if rule == (c.violation != "") {
			t.Fatalf("with the rule %v: %q", rule, c.violation)
		}
		if !rule {
			continue
		}
		for l := c.leader(); l == nil || l.id == 1; l = c.leader() {
			c.step()
		}
		if d := c.now - at; d < testPromise-time.Millisecond || d > 3*testElection*testTick {
			t.Fatalf("a new leader %v after the restart", d)
		}
	}
}

func TestRestartedReplicaDoesNotCampaign(t *testing.T) {
	c := quiet(t, 3)
	c.elect(1)
	c.isolate(2)
	c.restart(2)
	m, until := c.peer(2).machine, c.clock(c.peer(2)).Add(testPromise)
	term := m.Status().Term
	for c.clock(c.peer(2)) < until-clock.Mono(2*time.Millisecond) {
		m.campaign()
		err := m.Step(c.clock(c.peer(2)), message(1, 2, body{kind: pb.MsgTimeoutNow, term: term}))
		if err != nil {
			t.Fatal(err)
		}
		if m.Status().Pending {
			t.Fatal("a restarted replica stirs")
		}
		c.step()
	}
	c.run(2 * testTick)
	m.campaign()
	if !m.Status().Pending {
		t.Fatal("still withheld after one promise")
	}
}

// TestVoteLeaseOutlivesAHigherTerm has a replica learn of a higher term right after it
// handled its leader's round. Upstream then no longer protects that leader.
func TestVoteLeaseOutlivesAHigherTerm(t *testing.T) {
	for _, promise := range []bool{true, false} {
		c := quiet(t, 3)
		c.elect(1)
		c.run(100 * time.Millisecond)
		p, m := c.peer(2), c.peer(2).machine
		st := m.Status()
		step := func(msg replication.Message) {
			t.Helper()
			if err := m.Step(c.clock(p), msg); err != nil {
				t.Fatal(err)
			}
		}
		vote := message(3, 2, body{kind: pb.MsgVote, term: st.Term + 1})
		vote.Prev = base.LogMark{Index: st.LastIndex, Term: st.LastTerm}
		granted := func() bool {
			for {
				rd, ok := m.Ready(c.clock(p))
				if !ok {
					return false
				}
				done(m, c.clock(p), rd)
				for _, out := range rd.Late {
					if b := bodyOf(out.Message); b.kind == pb.MsgVoteResp && !b.reject {
						return true
					}
				}
			}
		}
		step(message(1, 2, body{kind: pb.MsgHeartbeat, term: st.Term, round: 1}))
		step(message(3, 2, body{kind: pb.MsgPreVoteResp, term: st.Term + 1, reject: true}))
		if !promise {
			m.voteLease.until = 0
		}
		step(vote)
		if granted() == promise {
			t.Fatalf("with the promise %v, vote granted: %v", promise, !promise)
		}
		if promise {
			c.now += testPromise + time.Millisecond
			step(vote)
			if !granted() {
				t.Fatal("no vote after the promise ended")
			}
		}
	}
}

// TestVoteLeaseIgnoresTickBursts delivers a burst of ticks right after a leader's round.
func TestVoteLeaseIgnoresTickBursts(t *testing.T) {
	c := quiet(t, 3)
	c.elect(1)
	c.run(100 * time.Millisecond)
	p, m := c.peer(2), c.peer(2).machine
	term := m.Status().Term
	beat := message(1, 2, body{kind: pb.MsgHeartbeat, term: term, round: 1})
	if err := m.Step(c.clock(p), beat); err != nil {
		t.Fatal(err)
	}
	m.campaign()
	if m.Status().Leader != 1 {
		t.Fatal("campaigns against its promise")
	}
	burst := func() {
		for range 3 * testElection {
			m.Notice(c.clock(p), replication.Tick{})
		}
	}
	if burst(); m.Status().Leader != 1 {
		t.Fatal("gives its leader up while its promise lasts")
	}
	// A message of a higher term makes it forget its leader, but not its promise.
	term++
	if err := m.Step(c.clock(p), message(3, 2, body{kind: pb.MsgHeartbeatResp, term: term})); err != nil {
		t.Fatal(err)
	}
	burst()
	c.turn(p, noCrash)
	grant := message(3, 2, body{kind: pb.MsgPreVoteResp, term: term + 1})
	if err := m.Step(c.clock(p), grant); err != nil || m.Status().Term != term {
		t.Fatalf("stands for term %d against its promise, %v", m.Status().Term, err)
	}
	c.now += testPromise + time.Millisecond
	if err := m.Step(c.clock(p), grant); err != nil || m.Status().Term != term+1 {
		t.Fatalf("in term %d after the promise, %v", m.Status().Term, err)
	}
}

// TestEchoStaysInItsTerm has a follower respond to two leaders in one worker iteration.
func TestEchoStaysInItsTerm(t *testing.T) {
	c := quiet(t, 3)
	c.elect(1)
	p, m := c.peer(2), c.peer(2).machine
	term := m.Status().Term
	for i, from := range []base.ReplicaID{1, 3} {
		err := m.Step(c.clock(p), message(from, 2, body{
			kind: pb.MsgHeartbeat, term: term + uint64(i), round: c.clock(p) + clock.Mono(from),
		}))
		if err != nil {
			t.Fatal(err)
		}
	}
	rd, _ := m.Ready(c.clock(p))
	if len(rd.Early) != 2 || rd.Early[0].Message.To != 1 || bodyOf(rd.Early[0].Message).round != 0 ||
		bodyOf(rd.Early[1].Message).round != c.clock(p)+3 {
		t.Fatalf("%+v", rd.Early)
	}
}

func TestEchoedRounds(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	st := l.machine.Status()
	resp := message(2, 1, body{kind: pb.MsgHeartbeatResp, term: st.Term, round: c.clock(l).Add(time.Hour)})
	before := l.machine.leaseUntil()
	if err := l.machine.Step(c.clock(l), resp); err == nil {
		t.Fatal("a round from the future was taken")
	}
	resp = message(3, 1, body{kind: pb.MsgHeartbeatResp, term: st.Term, round: 1})
	if err := l.machine.Step(c.clock(l), resp); err != nil {
		t.Fatal(err)
	}
	if l.machine.leaseUntil() != before {
		t.Fatal("an old echo moved the lease")
	}
}

// TestJointQuorum needs both configurations to agree.
func TestJointQuorum(t *testing.T) {
	ids := func(ids ...uint64) quorum.MajorityConfig {
		out := quorum.MajorityConfig{}
		for _, id := range ids {
			out[id] = struct{}{}
		}
		return out
	}
	r := rounds{self: 1, echoed: make(map[base.ReplicaID]clock.Mono)}
	r.reset(quorum.JointConfig{ids(1, 2, 3), ids(1, 4, 5)})
	for _, s := range []struct {
		from base.ReplicaID
		at   clock.Mono
		want clock.Mono
	}{{2, 50, 0}, {3, 60, 0}, {4, 40, 40}, {5, 70, 60}, {9, 99, 60}, {4, 10, 60}} {
		r.echo(s.from, s.at)
		if r.quorum != s.want {
			t.Fatalf("after %d echoed %d: %d, want %d", s.from, s.at, r.quorum, s.want)
		}
	}
	r.reset(quorum.JointConfig{ids(2, 3, 4)}) // the leader is no voter
	r.echo(2, 50)
	if r.quorum != 0 {
		t.Fatalf("one of three voters: %d", r.quorum)
	}
	r.echo(3, 30)
	if r.quorum != 30 {
		t.Fatalf("two of three voters: %d", r.quorum)
	}
	r.reset(quorum.JointConfig{})
	if r.quorum != 0 {
		t.Fatal("a group without voters agrees")
	}
}
