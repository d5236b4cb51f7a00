package allocator

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A range continues under the new protocol with exactly those replicas that have reached the seal.
func TestProtocolChangeKeepsOnlySealedReplicas(t *testing.T) {
	const raft, chain = base.ProtocolRaft, base.ProtocolChain
	for _, x := range []struct {
		what   string
		from   base.Protocol
		change func(c *Chain)
		waited time.Duration
		want   string
	}{
		{"all are there", raft, func(*Chain) {}, 0, "1 2 3 in term 8: it switches to chain"},
		{"the head orders again", chain, func(c *Chain) { c.Members[0].Report.Leader = 2 }, 0, "voters 1 2 3"},
		{"one has seen a later epoch", chain, func(c *Chain) { c.Members[2].Report.ConfigEpoch = 20 }, 0,
			"voters 1 2 3 in epoch 21"},
		{"one has seen a later term", raft, func(c *Chain) { c.Members[2].Report.Term = 20 }, 0,
			"1 2 3 in term 21: it switches to chain"},
		{"one is not there yet", raft, func(c *Chain) { c.Members[1].Report.Next = 0 }, 0,
			"wait for 12: node 12 has not yet applied the last entry of the old protocol's log"},
		{"for long", raft, func(c *Chain) { c.Members[1].Report.Next = 0 }, sealTimeout,
			"1 3 in term 8: it switches to chain"},
		{"most are not there for long", raft, func(c *Chain) {
			c.Members[0].Report.Next, c.Members[1].Report.Next = 0, 0
		}, sealTimeout, "wait for 11: node 11 has not yet applied the last entry of the old protocol's log"},
		{"they do not get there", raft, func(c *Chain) {
			c.Members[0].Report.Next, c.Members[1].Report.Next = 0, 0
		}, majoritySealTimeout, "3 in term 8: it switches to chain"},
		{"one is dead and was not there", raft, func(c *Chain) { c.Members[1].Report.Next = 0; c.silence(2) }, 0,
			"1 3 in term 8: it switches to chain"},
		{"one is dead and was there", raft, func(c *Chain) { c.silence(2) }, 0,
			"1 3 2- in term 8: it switches to chain"},
		{"the same with raft", chain, func(c *Chain) { c.silence(2) }, 0, "voters 1 3 2"},
		{"most are dead", chain, func(c *Chain) { c.silence(2, 3) }, 0, "voters 1"},
		{"all are dead", chain, func(c *Chain) { c.silence(1, 2, 3) }, 0,
			"wait for 11: node 11 has all of the range's data but is unreachable"},
		{"a chain's replica is not there for long", chain, func(c *Chain) { c.Members[1].Report.Next = 0 }, sealTimeout,
			"fence 2: node 12 did not apply the last entry of the old protocol's log in time"},
		{"one has started before others could hear of the end", chain, func(c *Chain) {
			c.Members[0].Report.Next = 0
			c.Members[1].Report.Active = false
		}, 0, "1 2 3 in term 5: node 12 has started"},
		{"one died before others could hear of the end", chain, func(c *Chain) {
			c.Members[0].Report.Next = 0
			c.silence(2)
		}, 0, "1 3 2- in term 5: node 12 is unreachable"},
		{"it takes no part any more", chain, func(c *Chain) {
			c.Members[1].Report.Next = 0
			c.Members[1].Fenced = true
		}, sealTimeout, "voters 1 3"},
		{"data was given up meanwhile", chain, func(c *Chain) {
			c.Orphans, c.Members = c.Members[2:], c.Members[:2]
		}, 0,
			"wait for 13: node 13 holds an orphaned replica; discard it so that the protocol change can continue"},
		{"it is dead and may hold a lease", chain, func(c *Chain) {
			c.Members[1].Report.Next = 0
			c.silence(2)
			c.Members[1].Lapsed = false
		}, sealTimeout,
			"wait for 12: node 12 has not applied the last entry of the old protocol's log, " +
				"and may still serve reads for a few seconds"},
	} {
		c, to := chained("1 2 3"), chain+raft-x.from
		for i := range c.Members {
			c.Members[i].Report.Next, c.Members[i].Report.Leader = to, 1
		}
		x.change(c)
		d := c.protocolSwitch(x.from, to, x.waited)
		got := d.String()
		if d.Protocol == raft {
			got = "voters"
			for _, r := range d.Record.Members {
				if r.Role != base.RoleVoter {
					t.Errorf("%s: a replica is %v", x.what, r.Role)
				}
				got += fmt.Sprint(" ", r.Replica)
			}
			if d.Record.Epoch != 8 {
				got += fmt.Sprintf(" in epoch %d", d.Record.Epoch)
			}
		}
		if got != x.want {
			t.Errorf("%s: %q, not %q", x.what, got, x.want)
		}
	}
}

// At most two ranges change their protocol at a time, and only after their replicas have caught up.
func TestProtocolChangesAreLimitedToTwoRanges(t *testing.T) {
	v := view(t, 3, 1, 2, 3)
	policy := catalogue.Keyspace{ID: 7, Name: "k", Protocol: base.ProtocolChain, Replicas: 3}
	if err := v.Catalogue.Put(catalogue.KeyspaceKey("k"), catalogue.KeyspaceTable.Encode(&policy)); err != nil {
		t.Fatal(err)
	}
	report := func(id base.RangeID, node base.NodeID, next base.Protocol) {
		r := Replica{
			Range: id, Replica: base.ReplicaID(node), Leader: 1, IsLeader: node == 1 && next == 0, Term: 6,
			ConfigEpoch: 1, SpanEpoch: 1, Next: next,
		}
		v.Report(node, false, []Replica{r}, nil)
	}
	ranges := []base.RangeID{21, 22, 23}
	for i, id := range ranges {
		d := catalogue.NewRange(id, base.Span{
			Start: keys.User(7, []byte{byte(i)}), End: keys.User(7, []byte{byte(i + 1)}),
		}, 7, 0, nil)
		d.Replicas = recorded("1 2 3").Members
		for i := range d.Replicas {
			d.Replicas[i].Node, d.Replicas[i].Role, d.Replicas[i].Instance = base.NodeID(i+1), base.RoleVoter, 0
		}
		v.hold(t, d)
		for node := base.NodeID(1); node <= 3; node++ {
			report(id, node, 0)
		}
	}
	endings := func(now clock.Mono) (ids []base.RangeID) {
		for id := range v.Nodes {
			v.Nodes[id].LastHeard = now
		}
		for _, e := range v.Pass(now).Endings() {
			if e.To != 1 || e.Seal.To != base.ProtocolChain || e.ConfigEpoch != 1 {
				t.Errorf("%+v", e)
			}
			ids = append(ids, e.Range)
		}
		return ids
	}
	v.Nodes[3].Stopping = true
	if got := endings(minute); len(got) != 0 {
		t.Errorf("ranges change while a node stops: %v", got)
	}
	records := catalogue.RangesOf(keys.KeyspaceSpan(7))
	if err := v.Pass(minute).MayChangeProtocol(records, base.ProtocolRaft); fault.KindOf(err) != fault.Unavailable ||
		!strings.Contains(err.Error(), "node 3 is shutting down") {
		t.Errorf("a change is accepted while a node stops: %v", err)
	}
	v.Nodes[3].Stopping = false
	if got := fmt.Sprint(endings(minute)); got != "[21 22]" {
		t.Errorf("first %v change", got)
	}
	if got := endings(minute.Add(time.Second)); len(got) != 0 {
		t.Errorf("%v change before the others have", got)
	}
	report(21, 2, base.ProtocolChain)
	if steps := v.Pass(minute.Add(time.Second)).ProtocolChanges(); len(steps) != 1 || steps[0].Waits != 1 {
		t.Errorf("before its orderer has reached the end of the log: %+v", steps)
	}
	report(21, 1, base.ProtocolChain)
	report(21, 3, base.ProtocolChain)
	look := v.Pass(minute.Add(time.Second))
	steps := look.ProtocolChanges()
	if len(steps) != 1 || steps[0].Range != 21 || steps[0].Protocol != base.ProtocolChain ||
		len(look.Members())+len(look.Chains()) != 0 {
		t.Fatalf("a range whose log has ended: %+v", steps)
	}
	if err := look.MayChangeProtocol(records, base.ProtocolRaft); err != nil {
		t.Errorf("a change cannot be turned round: %v", err)
	}
}
