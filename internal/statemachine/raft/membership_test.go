package raft

import (
	"fmt"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// prepare starts a replica that knows nothing, and returns its descriptor as a learner.
func (c *cluster) prepare() base.ReplicaDescriptor {
	p := &peer{
		id: base.ReplicaID(len(c.peers) + 1), log: &memLog{}, rate: 1,
		skew: time.Duration(c.rng.IntN(1e9)) + time.Second,
	}
	c.peers = append(c.peers, p)
	c.start(p, false)
	r := voters(p.id)[0]
	r.Role = base.RoleLearner
	return r
}

// change proposes other members.
func (c *cluster) change(p *peer, members []base.ReplicaDescriptor) error {
	x := replication.Change{Epoch: p.machine.Status().Epoch, Members: members}
	_, err := c.append(p, base.EntryConfiguration, string(x.Append(nil)))
	return err
}

// former says whether a replica was removed from the group.
func (c *cluster) former(id base.ReplicaID) bool { return c.newest.NodeOf(id) == 0 }

// destroyFormer destroys all replicas that have left a settled configuration, once all that run of
// its voters follow it and remember that.
func (c *cluster) destroyFormer(p *peer) {
	if p.config.Joint() || len(p.saves) > 0 || c.rng.IntN(4) > 0 {
		return
	}
	for _, r := range p.config.Members {
		if q := c.peer(r.Replica); r.Role == base.RoleVoter &&
			(q.machine == nil || q.config.Epoch < p.config.Epoch || len(q.saves) > 0) {
			return
		}
	}
	for _, q := range c.peers {
		if _, member := p.config.Member(q.id); !member && q.config.Epoch > 0 && q.config.Epoch < p.config.Epoch &&
			c.former(q.id) {
			c.crash(q)
			q.gone = true
		}
	}
}

// with returns the members of p's configuration, some with other roles.
func with(p *peer, roles map[base.ReplicaID]base.Role) []base.ReplicaDescriptor {
	list := slices.Clone(p.config.Members)
	for i := range list {
		if role, ok := roles[list[i].Replica]; ok {
			list[i].Role = role
		}
	}
	return list
}

// anyMembers returns members that may follow those of a leader.
func (c *cluster) anyMembers(p *peer) []base.ReplicaDescriptor {
	if p.config.Joint() {
		return p.config.Settled()
	}
	learners := slices.DeleteFunc(slices.Clone(p.config.Members), func(r base.ReplicaDescriptor) bool {
		return r.Role != base.RoleLearner
	})
	switch n := c.rng.IntN(4); {
	case n == 0 && len(c.peers) < 12 && len(p.config.Members) < 6:
		return append(slices.Clone(p.config.Members), c.prepare())
	case n == 1 && len(learners) > 0:
		gone := learners[c.rng.IntN(len(learners))]
		return slices.DeleteFunc(slices.Clone(p.config.Members), func(r base.ReplicaDescriptor) bool {
			return r == gone
		})
	}
	roles := make(map[base.ReplicaID]base.Role)
	for _, r := range p.config.Members {
		switch {
		case r.Role == base.RoleLearner && c.rng.IntN(2) == 0:
			roles[r.Replica] = base.RoleIncoming
		case r.Role == base.RoleVoter && c.rng.IntN(4) == 0:
			roles[r.Replica] = [...]base.Role{base.RoleOutgoing, base.RoleDemoting}[c.rng.IntN(2)]
		}
	}
	return with(p, roles)
}

// While a replica is replaced, the number of replicas that hold the log never drops.
func TestReplaceAReplica(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	step := func(members []base.ReplicaDescriptor) {
		t.Helper()
		if err := c.change(l, members); err != nil {
			t.Fatal(err)
		}
		if err := c.change(l, members); fault.KindOf(err) != fault.Busy {
			t.Fatalf("two changes at a time: %v", err)
		}
		c.run(100 * time.Millisecond)
	}
	step(append(slices.Clone(l.config.Members), c.prepare()))
	if p := c.peer(4); p.applied != c.highest || p.config.Epoch != 2 {
		t.Fatalf("the learner holds %d of %d, at epoch %d", p.applied, c.highest, p.config.Epoch)
	}
	step(with(l, map[base.ReplicaID]base.Role{4: base.RoleIncoming, 2: base.RoleOutgoing}))
	c.isolate(4) // 1, 2 and 3 are the old voters, but 1 and 3 are a majority of the new ones as well
	if _, err := c.propose(l, "old and new"); err != nil {
		t.Fatal(err)
	}
	c.run(50 * time.Millisecond)
	if string(c.committed[c.highest].Data) != "old and new" {
		t.Fatal("both majorities do not commit")
	}
	c.heal()
	c.isolate(3)
	c.isolate(4)
	if _, err := c.propose(l, "old ones"); err != nil {
		t.Fatal(err)
	}
	c.run(100 * time.Millisecond)
	if string(c.committed[c.highest].Data) == "old ones" {
		t.Fatal("the old voters committed alone")
	}
	if c.run(testLease); c.holds(l) {
		t.Error("a lease of the old voters alone")
	}
	c.heal()
	c.run(time.Second)
	if l = c.leader(); l.id == 2 {
		if err := c.change(l, l.config.Settled()); fault.KindOf(err) != fault.Busy {
			t.Errorf("a leader removes itself: %v", err)
		}
		l.machine.handOver(0)
		c.run(100 * time.Millisecond)
		l = c.leader()
	}
	step(l.config.Settled())
	c.run(time.Second)
	c.converged()
	if want := "[1 3 4]"; fmt.Sprint(ids(c.leader().config.Members)) != want {
		t.Errorf("members %v, want %s", c.leader().config.Members, want)
	}
}

// A removed replica may be destroyed. The others must not need its vote, even if they restart from
// an old state.
func TestRestartAfterMembersAreGone(t *testing.T) {
	c := quiet(t, 2)
	l := c.elect(1)
	c.slowFlush = true
	l.flush()
	if err := c.change(l, with(l, map[base.ReplicaID]base.Role{2: base.RoleOutgoing})); err != nil {
		t.Fatal(err)
	}
	c.run(100 * time.Millisecond)
	if err := c.change(l, l.config.Settled()); err != nil {
		t.Fatal(err)
	}
	for l.config.Joint() {
		c.step()
	}
	c.crash(c.peer(2))
	c.peer(2).gone = true
	c.restart(1)
	c.run(2 * time.Second)
	if l := c.leader(); l == nil {
		t.Error("the group has no leader: its only member waits for the one that left")
	}
}

// A quorum of only the new voters gives no lease, because replicas that know only the old voters
// may elect another leader.
func TestLeaseNeedsOldAndNewVoters(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	for range 2 {
		if err := c.change(l, append(slices.Clone(l.config.Members), c.prepare())); err != nil {
			t.Fatal(err)
		}
		c.run(100 * time.Millisecond)
	}
	joint := map[base.ReplicaID]base.Role{
		2: base.RoleOutgoing, 3: base.RoleOutgoing, 4: base.RoleIncoming, 5: base.RoleIncoming,
	}
	if err := c.change(l, with(l, joint)); err != nil {
		t.Fatal(err)
	}
	c.run(100 * time.Millisecond)
	if !c.holds(l) {
		t.Fatal("no lease with everyone there")
	}
	c.isolate(1, 2, 3)
	if c.run(testLease + testTick); c.holds(l) {
		t.Error("a lease without the old voters")
	}
	c.heal()
	c.run(time.Second)
	l = c.leader()
	c.isolate(l.id, 4, 5)
	if c.run(testLease + testTick); c.holds(l) {
		t.Error("a lease without the new voters")
	}
}

func ids(list []base.ReplicaDescriptor) (ids []base.ReplicaID) {
	for _, r := range list {
		ids = append(ids, r.Replica)
	}
	return ids
}

// A sole voter gains two more voters. After a restart it must observe the voting delay, because its
// log shows the new voters even if its applied state does not.
func TestFormerSoleVoterKeepsVoteLeaseAfterRestart(t *testing.T) {
	c := quiet(t, 1)
	l := c.elect(1)
	before := *l
	for range 2 {
		if err := c.change(l, append(slices.Clone(l.config.Members), c.prepare())); err != nil {
			t.Fatal(err)
		}
		c.run(100 * time.Millisecond)
	}
	for _, members := range [][]base.ReplicaDescriptor{
		with(l, map[base.ReplicaID]base.Role{2: base.RoleIncoming, 3: base.RoleIncoming}), nil,
	} {
		if members == nil {
			members = l.config.Settled()
		}
		if err := c.change(l, members); err != nil {
			t.Fatal(err)
		}
		c.run(100 * time.Millisecond)
	}
	c.crash(l)
	l.applied, l.config = before.applied, before.config // the state store had not flushed
	c.start(l, true)
	if l.machine.at(c.clock(l)); !l.machine.withheld() {
		t.Error("it would vote at once, although it may have promised not to")
	}
}

// Membership changes at random while messages are lost. A departing leader must not be the only
// holder of the end of the log, or the others would need its vote.
func TestRandomMembers(t *testing.T) {
	tier.ReplayOnFailure(t)
	seeds := tier.Size(t, 10, 30)
	epochs, replicas := 0, 0
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			cryptotest.SetGlobalRandom(t, uint64(seed))
			c := newCluster(t, uint64(seed), 1+seed%4).startAll()
			c.members = true
			chaos(c, 6*time.Second)
			if c.violation != "" {
				t.Fatal(c.violation)
			}
			settle(c)
			epochs += int(c.leader().config.Epoch)
			replicas += len(c.peers)
		})
	}
	t.Logf("%d changes of members, %d replicas", epochs, replicas)
	if !t.Failed() && (epochs < 10*seeds || replicas < 5*seeds) {
		t.Errorf("schedules too tame: %d changes, %d replicas", epochs, replicas)
	}
}
