package allocator

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// chained returns a chain in epoch 7 and term 5. Text has the ids of its replicas, each with the
// sign of its role. All report, and hold leases.
func chained(text string) *Chain {
	c := &Chain{Epoch: 7, Term: 5, NextReplica: 9, Spare: func() (base.NodeID, base.InstanceID, bool) {
		return 0, 0, false
	}}
	for _, r := range recorded(text).Members {
		c.Members = append(c.Members, Member{ReplicaDescriptor: r, LastHeard: minute, Alive: true, Report: Replica{
			Replica: r.Replica, ConfigEpoch: 7, Active: r.Role != base.RoleOut, Effective: true, Commit: 5000,
			Last: 5000,
		}})
		c.Wanted++
	}
	return c
}

// recorded returns record 8, which would follow that of chained.
func recorded(text string) *replication.Configuration {
	next := &replication.Configuration{Epoch: 8, Term: 5}
	for word := range strings.FieldsSeq(text) {
		r := base.ReplicaDescriptor{
			Role: base.RoleServing, Replica: base.ReplicaID(word[0] - '0'), Node: base.NodeID(word[0]-'0') + 10,
			Instance: 1,
		}
		for role, sign := range signs {
			if sign == word[1:] {
				r.Role = role
			}
		}
		next.Members = append(next.Members, r)
	}
	return next
}

// signs stand behind the number of a replica for its role.
var signs = map[base.Role]string{
	base.RoleServing: "", base.RoleJoining: "+", base.RoleSyncing: "~", base.RoleOut: "-", base.RoleOrphan: "?",
}

func roles(c *replication.Configuration) (s string) {
	for _, r := range c.Members {
		s += fmt.Sprint(" ", r.Replica, signs[r.Role])
	}
	return s
}

// silence has the nodes of replicas report no more. Their leases are over.
func (c *Chain) silence(ids ...base.ReplicaID) {
	for _, id := range ids {
		c.member(id).Alive, c.member(id).Lapsed, c.member(id).LastHeard = false, true, minute-10
	}
}

// stop has the nodes of replicas end soon.
func (c *Chain) stop(ids ...base.ReplicaID) {
	for _, id := range ids {
		m := c.member(id)
		m.Stops, m.Fails = true, fmt.Sprintf("node %d is shutting down", m.Node)
	}
}

// fill leaves the nodes of replicas no space to spare.
func (c *Chain) fill(ids ...base.ReplicaID) {
	for _, id := range ids {
		c.member(id).LowDisk = true
	}
	c.failLowDisk()
}

func (d Decision) String() string {
	switch {
	case d.Record != nil:
		return strings.TrimSpace(fmt.Sprintf("%s in term %d: %s", roles(d.Record), d.Record.Term, d.Reason))
	case d.Fence.Replica != 0:
		return fmt.Sprintf("fence %d: %s", d.Fence.Replica, d.Reason)
	case d.Waits != 0:
		return fmt.Sprintf("wait for %d: %s", d.Waits, d.Reason)
	}
	return d.Reason
}

func TestChainSteps(t *testing.T) {
	for _, x := range []struct {
		what, chain string
		change      func(c *Chain)
		want        string
	}{
		{"all is well", "1 2 3", func(*Chain) {}, ""},

		{"the tail is silent", "1 2 3", func(c *Chain) { c.silence(3) }, "1 2 3- in term 5: node 13 is unreachable"},
		{"the head is silent", "1 2+ 3", func(c *Chain) { c.silence(1) }, "3 2+ 1- in term 8: node 11 is unreachable"},
		{"it may hold a lease", "1 2 3", func(c *Chain) { c.silence(3); c.member(3).Lapsed = false },
			"wait for 13: node 13 is unreachable, and may still serve reads until its lease expires in a few seconds"},
		{"two are silent", "1 2 3", func(c *Chain) { c.silence(1, 2) }, "3 1- 2- in term 8: node 12 is unreachable"},
		{"the last one with all data is silent", "1 2+ 3-", func(c *Chain) { c.silence(1) },
			"wait for 11: node 11 has all of the chain's data but is unreachable; " +
				"the other replicas may lack acknowledged writes"},
		{"one has lost its stores", "1 2", func(c *Chain) {
			c.member(2).Lost, c.member(2).Lapsed = "node 12 has lost its stores", true
		}, "1 2- in term 5: node 12 has lost its stores"},

		{"one restarted", "1 2 3", func(c *Chain) { c.member(2).Report.Active = false },
			"1 2 3 in term 5: node 12 has started"},
		{"the head restarted", "1 2 3", func(c *Chain) { c.member(1).Report.Active = false },
			"1 2 3 in term 8: node 11 has started"},
		{"all restarted", "1 2", func(c *Chain) {
			c.member(1).Report.Active, c.member(2).Report.Active = false, false
		}, "1 2 in term 8: node 11 has started"},
		{"one has not heard of the record", "1 2", func(c *Chain) {
			c.member(2).Report.Active, c.member(2).Report.ConfigEpoch = false, 6
		}, ""},

		{"a neighbour does not reach one", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 2, 1000
		}, "fence 2: node 11 cannot reach node 12"},
		{"one waits for a neighbour that waits itself", "1 2 3", func(c *Chain) {
			c.member(3).Report.WaitsFor, c.member(3).Report.WaitedMS = 2, 2000
			c.member(2).Report.WaitsFor, c.member(2).Report.WaitedMS = 1, 500
		}, ""},
		{"not for long", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 2, 999
		}, ""},
		{"neighbours blame each other", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 2, 1000
			c.member(2).Report.WaitsFor, c.member(2).Report.WaitedMS = 1, 1000
		}, "fence 2: node 11 cannot reach node 12"},
		{"it died before it could say more", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 2, 1500
			c.member(2).LastHeard = minute.Add(-time.Second)
		}, ""},
		{"a disk saves nothing", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 1, 3000
		}, "fence 1: the disk of node 11 is stalled"},
		{"one saves nothing since before the record", "1 2 3", func(c *Chain) {
			c.member(2).Report = Replica{Replica: 2, ConfigEpoch: 6, WaitsFor: 2, WaitedMS: 3000}
		}, "fence 2: the disk of node 12 is stalled"},
		{"all disks save nothing", "1 2", func(c *Chain) {
			for i := range c.Members {
				c.Members[i].Report.WaitsFor, c.Members[i].Report.WaitedMS = c.Members[i].Replica, 3000
			}
		}, ""},
		{"all disks are slow", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 1, 3000
			c.member(2).Disk.DelayMS, c.member(3).Disk.DelayMS = 1500, 1500
		}, ""},
		{"all disks are slow, and one saves nothing", "1 2 3", func(c *Chain) {
			c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 1, 6000
			c.member(2).Disk.DelayMS, c.member(3).Disk.DelayMS = 1500, 1500
		}, "fence 1: the disk of node 11 is stalled"},
		{"one of two is slow", "1 2 3~", func(c *Chain) {
			c.member(2).Disk = DiskHealth{DelayMS: 5000, SlowForMS: 4000}
			c.member(3).Report.Commit = 0
			c.failSlowDisks()
		}, ""},
		{"one of two is blocked since before the record", "1 2 3~", func(c *Chain) {
			c.member(2).Disk = DiskHealth{DelayMS: 5000, SlowForMS: 4000, Blocked: true}
			c.member(2).Report.ConfigEpoch = 6
			c.member(3).Report.Commit = 0
			c.failSlowDisks()
		}, "fence 2: the disk of node 12 is too slow"},
		{"one that was put out saves nothing yet", "1 2 3-", func(c *Chain) {
			c.member(3).Report.WaitsFor, c.member(3).Report.WaitedMS = 3, 3000
		}, ""},
		{"it has answered", "1 2 3", func(c *Chain) {
			c.member(1).Fails, c.member(1).Fenced = "the disk of node 11 is stalled", true
		}, "2 3 1- in term 8: the disk of node 11 is stalled"},
		{"the last one with all data fails", "1 2+", func(c *Chain) {
			c.member(1).Fails = "node 11 is shutting down"
		}, "1 2 in term 5: node 12 has caught up"},

		{"one has little space", "1 2 3", func(c *Chain) { c.fill(3) },
			"fence 3: node 13 is low on disk space"},
		{"all have little space", "1 2 3", func(c *Chain) { c.fill(1, 2, 3) },
			"fence 1: node 11 is low on disk space"},
		{"the second copy has little space", "1 2 3-", func(c *Chain) { c.silence(3); c.fill(2) }, ""},
		{"the head has little space, and is one of two", "1 2", func(c *Chain) { c.fill(1) },
			"2 1 in term 8: node 11 is low on disk space"},
		{"one with little space is back", "1 2 3-", func(c *Chain) { c.fill(3) }, ""},
		{"it would be the second copy", "1 3-", func(c *Chain) { c.fill(3) }, "1 3~ in term 5: node 13 is back"},

		{"one is back", "1 2-", func(*Chain) {}, "1 2~ in term 5: node 12 is back"},
		{"one is to leave", "1 2-", func(c *Chain) { c.member(2).Leaves = "node 12 is drained" },
			"1 in term 5: node 12 is drained"},
		{"one has almost all data", "1 2+ 3~", func(c *Chain) {
			c.member(3).Report.Commit, c.member(2).Report.Effective = 3976, false
		}, "1 2+ 3+ in term 5: node 13 has almost caught up"},
		{"one lacks much", "1 2~", func(c *Chain) { c.member(2).Report.Commit = 3975 }, ""},
		{"one was put out often", "1 2 3~", func(c *Chain) { c.member(3).RejoinDelayed = true }, ""},
		{"it would be the second copy", "1 2~", func(c *Chain) { c.member(2).RejoinDelayed = true },
			"1 2+ in term 5: node 12 has almost caught up"},
		{"it would be the second copy that answers", "1 2- 3~", func(c *Chain) {
			c.silence(2)
			c.member(3).RejoinDelayed = true
		}, "1 3+ 2- in term 5: node 13 has almost caught up"},
		{"one has all data", "1 2+", func(*Chain) {}, "1 2 in term 5: node 12 has caught up"},
		{"it had, in an earlier record", "1 2+", func(c *Chain) { c.member(2).Report.ConfigEpoch = 6 }, ""},

		{"one is missing, and no node is free", "1 2", func(c *Chain) { c.Wanted = 3 }, ""},
		{"one is missing", "1 2", func(c *Chain) {
			c.Wanted, c.Spare = 3, func() (base.NodeID, base.InstanceID, bool) { return 14, 1, true }
		}, "1 2 9~ in term 5: it has 2 of 3 replicas"},
		{"one is gone", "1 2-", func(c *Chain) {
			c.silence(2)
			c.member(2).Lost = "node 12 is gone"
		}, "1 in term 5: node 12 is gone"},
		{"one is to leave and others serve", "1 2 3", func(c *Chain) {
			c.Wanted, c.member(2).Leaves = 2, "node 12 is drained"
		}, "fence 2: node 12 is drained"},
		{"one is to leave and is needed", "1 2 3", func(c *Chain) { c.member(2).Leaves = "node 12 is drained" }, ""},
		{"the head is to leave", "1 2 3", func(c *Chain) { c.member(1).Leaves = "node 11 is drained" },
			"2 1 3 in term 8: node 11 is drained"},

		{"one stops", "1 2 3", func(c *Chain) { c.stop(3) }, "fence 3: node 13 is shutting down"},
		{"it has answered", "1 2 3", func(c *Chain) { c.stop(3); c.member(3).Fenced = true },
			"1 2 3- in term 5: node 13 is shutting down"},
		{"it is out, and has not ended yet", "1 2 3-", func(c *Chain) { c.stop(3) }, ""},
		{"the head stops", "1 2+ 3", func(c *Chain) { c.stop(1) }, "3 1 2+ in term 8: node 11 is shutting down"},
		{"the head stops and has not got the record yet", "1 2 3", func(c *Chain) {
			c.stop(1)
			c.member(1).Report.Active, c.member(1).Report.ConfigEpoch = false, 6
		}, "fence 1: node 11 is shutting down"},
		{"the last one with all data stops", "1 2~", func(c *Chain) { c.stop(1); c.member(2).Report.Commit = 1 }, ""},
		{"all stop", "1 2", func(c *Chain) { c.stop(1, 2) }, ""},

		{"the tail does not reach one that it feeds", "1 2 3~", func(c *Chain) {
			c.member(3).Report.Commit, c.member(3).Report.WaitsFor, c.member(3).Report.WaitedMS = 0, 2, 1000
		}, "2 1 3~ in term 8: node 12 cannot reach node 13"},
		{"the head should be elsewhere", "1 2 3", func(c *Chain) { c.Head = 12 },
			"2 1 3 in term 8: node 12 should be the head"},
		{"it moved a moment ago", "1 2 3", func(c *Chain) { c.Head, c.RecentlyReordered = 12, true }, ""},
		{"while one is away", "1 2 3-", func(c *Chain) { c.Head = 12; c.silence(3) }, ""},
	} {
		c := chained(x.chain)
		x.change(c)
		d := c.Next()
		if d.String() != x.want {
			t.Errorf("%s: %q, want %q", x.what, d, x.want)
		}
		if n := Unavailable([]ChainStep{{Chain: c}}); n == 1 != strings.HasSuffix(x.want,
			"the other replicas may lack acknowledged writes") {
			t.Errorf("%s: %d chains count as unavailable", x.what, n)
		}
		if d.Record != nil {
			if err := c.Allows(d.Record); err != nil {
				t.Errorf("%s: the rules do not allow the record: %v", x.what, err)
			}
		}
	}
}

func TestChainRules(t *testing.T) {
	for _, x := range []struct {
		what, chain, next string
		change            func(c *Chain, next *replication.Configuration)
		want              string // part of the error; empty: the record is allowed
	}{
		{"the same", "1 2", "1 2", nil, ""},
		{"not the next one", "1 2", "1 2", func(_ *Chain, next *replication.Configuration) {
			next.Epoch++
		}, "cannot follow"},
		{"A: no head", "1 2", "1- 2-", nil, "without a serving replica"},
		{"A: a head that may lack data", "1 2+", "2 1", func(_ *Chain, next *replication.Configuration) {
			next.Term = 8
		}, "may lack data"},
		{"A: nobody with all data answers", "1 2", "1 2", func(c *Chain, _ *replication.Configuration) {
			c.silence(1, 2)
		}, "no reachable replica"},
		{"A: the last one with all data goes", "1 2+", "2 1-", func(_ *Chain, next *replication.Configuration) {
			next.Term = 8
		}, "may lack data"},
		{"B: one may hold a lease", "1 2", "1 2-", nil, "may still serve reads"},
		{"B: its lease is over", "1 2", "1 2-", func(c *Chain, _ *replication.Configuration) { c.silence(2) }, ""},
		{"B: it is fenced", "1 2", "1", func(c *Chain, _ *replication.Configuration) {
			c.member(2).Report.Active = false
		}, ""},
		{"B: it is fenced in an earlier record", "1 2", "1", func(c *Chain, _ *replication.Configuration) {
			c.member(2).Report.Active, c.member(2).Report.ConfigEpoch = false, 6
		}, "may still serve reads"},
		{"C: one joins", "1 2~", "1 2+", nil, ""},
		{"C: one serves at once", "1 2~", "1 2", nil, "has not caught up"},
		{"C: one serves", "1 2+", "1 2", nil, ""},
		{"C: one serves too early", "1 2+", "1 2", func(c *Chain, _ *replication.Configuration) {
			c.member(2).Report.Effective = false
		}, "has not caught up"},
		{"C: one joins with old data", "1 2-", "1 2+", nil, "has not caught up"},
		{"C: a new one", "1", "1 9~", nil, ""},
		{"C: a new one serves", "1", "1 9", nil, "start in the syncing role"},
		{"C: a former one returns", "1", "1 8~", nil, "start in the syncing role"},
		{"two on a node", "1 2", "1 2 2", nil, "twice"},
		{"one moves", "1 2", "1 2", func(_ *Chain, next *replication.Configuration) {
			next.Members[1].Node = 20
		}, "another node"},
		{"D: another head in the old term", "1 2", "2 1", nil, "cannot lead in term 5"},
		{"D: another head", "1 2", "2 1", func(_ *Chain, next *replication.Configuration) { next.Term = 8 }, ""},
	} {
		c, next := chained(x.chain), recorded(x.next)
		if x.change != nil {
			x.change(c, next)
		}
		err := c.Allows(next)
		if (err == nil) != (x.want == "") || err != nil && !strings.Contains(err.Error(), x.want) {
			t.Errorf("%s: %v, want %q", x.what, err, x.want)
		}
		if err != nil && fault.KindOf(err) != fault.Invalid && fault.KindOf(err) != fault.Unavailable {
			t.Errorf("%s: the error is %v", x.what, fault.KindOf(err))
		}
	}
}

// A chain's recent steps influence its next ones.
func TestChainPast(t *testing.T) {
	var p ChainPast
	c := chained("1 2")
	c.member(1).Report.WaitsFor, c.member(1).Report.WaitedMS = 2, 1000
	p.Recall(c, minute)
	d := c.Next()
	p.Decided(c, d, minute)
	p.Fenced(2, 6) // to another question
	if p.Recall(c, minute); c.member(2).Fails == "" || c.member(2).Fenced {
		t.Errorf("after %v: %+v", d, c.member(2))
	}
	p.Fenced(2, 7)
	p.Recall(c, minute)
	if d := c.Next(); d.String() != "1 2- in term 5: node 11 cannot reach node 12" || len(d.Lapsed) != 0 {
		t.Errorf("once it is fenced: %v", d)
	}
	for i := range flapEvictions {
		c = chained("1 2")
		c.silence(2)
		d := c.Next()
		if len(d.Lapsed) != 1 {
			t.Errorf("the record does not rely on the lease: %+v", d)
		}
		if p.Recall(c, minute); c.member(2).RejoinDelayed {
			t.Errorf("it rests after it was put out %d times", i)
		}
		p.Decided(c, d, minute)
	}
	if p.Recall(c, minute.Add(rejoinDelay-1)); !c.member(2).RejoinDelayed {
		t.Error("it joins again and again")
	}
	if p.Recall(c, minute.Add(rejoinDelay)); c.member(2).RejoinDelayed || c.RecentlyReordered {
		t.Error("it rests for ever")
	}
	c = chained("1 2 3")
	for range flapEvictions {
		c.stop(3)
		c.member(3).Fenced = true
		p.Decided(c, c.Next(), minute)
	}
	if p.Recall(c, minute); c.member(3).RejoinDelayed {
		t.Error("it rests because its node was stopped on purpose")
	}
	c = chained("1 2")
	c.Head = 12
	p.Decided(c, c.Next(), minute)
	if p.Recall(c, minute.Add(reorderInterval-1)); !c.RecentlyReordered {
		t.Error("the head moves on at once")
	}
	if p.Recall(c, minute.Add(reorderInterval)); c.RecentlyReordered {
		t.Error("the head stays for ever")
	}
}

func TestLeases(t *testing.T) {
	r := base.ReplicaDescriptor{Node: 1, Instance: 7}
	l := NewLeases(3*time.Second, minute)
	if l.Over(r, minute.Add(3*time.Second)) || !l.Over(r, minute.Add(3*time.Second+1)) {
		t.Error("an earlier placement's leases are over too early, or never")
	}
	later := minute.Add(10 * time.Second)
	if !l.Grant(1, 7, later) || l.Over(r, later.Add(3*time.Second)) || !l.Over(r, later.Add(3*time.Second+1)) {
		t.Error("a lease is over too early, or never")
	}
	if l.Grant(1, 8, later.Add(time.Minute)); !l.Over(r, later.Add(time.Minute)) {
		t.Error("the node's next instance prolongs the lease")
	}
	one, two := l.Bar([]base.ReplicaDescriptor{r}), l.Bar([]base.ReplicaDescriptor{r, {Node: 2}})
	one()
	if l.Grant(1, 7, later) {
		t.Error("a lease is granted while a record relies on its being over")
	}
	if two(); !l.Grant(1, 7, later) {
		t.Error("a lease is never granted again")
	}
	if l.Deny(r, later.Add(time.Second)); l.Grant(1, 7, later) || !l.Grant(1, 7, later.Add(time.Second)) {
		t.Error("a node is denied leases for another time than was said")
	}
}
