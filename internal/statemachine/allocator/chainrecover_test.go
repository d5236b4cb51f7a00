package allocator

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// lossy is a view of range 10, whose chain is on nodes 1 to 3 of 4. Node 1 alone has all data, and
// is silent.
func lossy(t *testing.T) (*View, base.RangeDescriptor) {
	t.Helper()
	v := view(t, 4, 1, 2, 3, 4)
	d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, []base.NodeID{1, 2, 3})
	d.Protocol, d.ConfigEpoch, d.Term, d.NextReplica = base.ProtocolChain, 7, 7, 4
	for i, role := range []base.Role{base.RoleServing, base.RoleOut, base.RoleOut} {
		d.Replicas[i].Role = role
		is := Replica{
			Range: 10, Replica: d.Replicas[i].Replica, ConfigEpoch: 7, Active: i == 0, Effective: i == 0,
			Last: 50 - 10*uint64(i), Commit: 20, Applied: 20,
		}
		v.Report(d.Replicas[i].Node, true, []Replica{is}, nil).LastHeard = minute
	}
	v.hold(t, d)
	v.Nodes[1].LastHeard -= clock.Mono(5 * LeaseLength)
	return v, d
}

// take has a chain take a step. All nodes that report have installed it.
func take(t *testing.T, v *View, d *base.RangeDescriptor, s ChainStep) {
	t.Helper()
	if s.Record == nil {
		t.Fatalf("no record: %v", s)
	}
	d.ConfigEpoch, d.Term, d.Replicas = s.Record.Epoch, s.Record.Term, s.Record.Members
	v.hold(t, *d)
	for _, r := range d.Replicas {
		if v.Alive(r.Node, minute) {
			is := v.replica(r.Node, 10)
			is.ConfigEpoch, is.Active, is.Effective = d.ConfigEpoch, r.Role.Writes(), r.Role.Writes()
			v.Report(r.Node, false, []Replica{is}, nil)
		}
	}
}

// A chain recovers from one replica's data once the others can no longer serve reads. The others
// become orphans, which keep their data until a user discards them.
func TestRecover(t *testing.T) {
	v, d := lossy(t)
	recover := &ChainOrder{Range: 10, Do: RecoverChain, Nodes: []base.NodeID{2}}
	v.Leases.Grant(1, 0, minute-1)
	if s, _, err := v.Pass(minute).Order(recover); err != nil || s.Record != nil || s.Waits != 1 ||
		!strings.Contains(s.Reason, "may still serve reads") {
		t.Errorf("while node 1 may hold a lease: %v, %v", s, err)
	}
	v.Leases.last = make(map[holder]clock.Mono)
	s, loses, err := v.Pass(minute).Order(recover)
	if want := "2 1? 3? in term 8: a user requested recovery from the data of node 2"; err != nil ||
		s.String() != want || len(s.Lapsed) != 1 {
		t.Fatalf("%v, %v, want %s", s, err, want)
	}
	if want := "its log ends at entry 40, and node 1 also had entries 41 to 50"; loses != want {
		t.Errorf("it loses %q, want %q", loses, want)
	}
	take(t, v, &d, s)
	v.Nodes[1].LastHeard = minute // it is back
	if steps := v.Pass(minute).Chains(); len(steps) != 1 ||
		steps[0].String() != "2 4~ 1? 3? in term 8: it has 1 of 3 replicas" {
		t.Errorf("then %v", steps)
	}
	if v.Former(Replica{Range: 10, Replica: 1, ConfigEpoch: 7}, minute) {
		t.Error("the orphan is destroyed")
	}
	for _, n := range []base.NodeID{2, 4} {
		if _, _, err := v.Pass(minute).Order(&ChainOrder{
			Range: 10, Do: DiscardChain, Nodes: []base.NodeID{n},
		}); fault.KindOf(err) != fault.Invalid {
			t.Errorf("a discard on node %d: %v", n, err)
		}
	}
	s, loses, err = v.Pass(minute).Order(&ChainOrder{Range: 10, Do: DiscardChain, Nodes: []base.NodeID{1}})
	if err != nil || s.String() != "2 3? in term 8: a user discarded the orphaned replica on node 1" || loses == "" {
		t.Fatalf("%v, %q, %v", s, loses, err)
	}
	take(t, v, &d, s)
	if !v.Former(Replica{Range: 10, Replica: 1, ConfigEpoch: 8}, minute) {
		t.Error("what was discarded stays")
	}
}

// Recovery is allowed only if it is necessary, and only from a reachable replica.
func TestRecoverRejectsInvalidRequests(t *testing.T) {
	for _, x := range []struct {
		what   string
		from   base.NodeID
		change func(v *View)
		want   string
	}{
		{"one that has all data answers", 2, func(v *View) { v.Nodes[1].LastHeard = minute },
			"node 1 is reachable and has all data"},
		{"a node without a replica", 4, func(*View) {}, "no replica on node 4"},
		{"a silent node", 1, func(*View) {}, "node 1 is not currently reporting"},
		{"a replica without data", 2, func(v *View) {
			v.Report(2, true, []Replica{{Range: 10, Replica: 2, ConfigEpoch: 7}}, nil).LastHeard = minute
		}, "has no data yet"},
		{"a node that has lost its replica", 2, func(v *View) {
			v.Report(2, true, nil, nil).LastHeard = minute
		}, "node 2 is not currently reporting"},
	} {
		v, _ := lossy(t)
		x.change(v)
		if _, _, err := v.Pass(minute).Order(&ChainOrder{
			Range: 10, Do: RecoverChain, Nodes: []base.NodeID{x.from},
		}); fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), x.want) {
			t.Errorf("%s: %v, want %q", x.what, err, x.want)
		}
	}
}

// An unreachable node can be removed only if every chain is known to have all data without it.
func TestRemoveNodeOfAChain(t *testing.T) {
	v, d := lossy(t)
	if err := v.MayRemove(1, minute); fault.KindOf(err) != fault.Invalid ||
		!strings.Contains(err.Error(), "cannot remove node 1: no other live node") {
		t.Errorf("the only one with all data: %v", err)
	}
	d.Replicas[2].Role = base.RoleServing
	v.hold(t, d)
	if err := v.MayRemove(1, minute); err != nil {
		t.Errorf("one of two with all data: %v", err)
	}
}

// Status and survey show which nodes hold heads and tails, and which chains are waiting for a node.
func TestSurveyOfChains(t *testing.T) {
	v, d := lossy(t)
	if s := v.Survey(catalogue.RangesSpan(), minute); s.Waiting.Count != 1 || s.Waiting.First[0] != 10 ||
		s.Orphaned.Count != 0 {
		t.Errorf("while it waits: %+v", s)
	}
	d.Replicas[0].Instance++
	v.hold(t, d)
	if s := v.Survey(catalogue.RangesSpan(), minute); s.Waiting.Count != 0 || s.LostChains.Count != 1 {
		t.Errorf("once node 1 has lost its stores: %+v", s)
	}
	for i, role := range []base.Role{base.RoleOrphan, base.RoleServing, base.RoleJoining} {
		d.Replicas[i].Role = role
	}
	v.hold(t, d)
	if s := v.Survey(catalogue.RangesSpan(), minute); s.Waiting.Count != 0 || s.Orphaned.Count != 1 {
		t.Errorf("once it was recovered: %+v", s)
	}
	status := v.Status(minute)
	for n, want := range map[base.NodeID][2]uint32{1: {0, 0}, 2: {1, 0}, 3: {0, 1}, 4: {0, 0}} {
		if got := [2]uint32{status[n].Heads, status[n].Tails}; got != want {
			t.Errorf("node %d has %d heads and %d tails, want %v", n, got[0], got[1], want)
		}
	}
}

// An orphan is dropped from the record if its node has lost its stores or was removed.
func TestLostOrphan(t *testing.T) {
	v, d := lossy(t)
	s, _, err := v.Pass(minute).Order(&ChainOrder{Range: 10, Do: RecoverChain, Nodes: []base.NodeID{2}})
	if err != nil {
		t.Fatal(err)
	}
	take(t, v, &d, s)
	v.Report(3, true, nil, nil).LastHeard = minute
	v.DownAfter = 1 // node 1 is gone, and may come back
	steps := v.Pass(minute).Chains()
	for i := 0; i < 9 && len(steps) > 0; i++ {
		take(t, v, &d, steps[0])
		steps = v.Pass(minute).Chains()
	}
	r, there := d.ReplicaOn(1)
	if again, _ := d.ReplicaOn(3); !there || r.Role != base.RoleOrphan || again.Replica == 3 {
		t.Errorf("the chain is %+v", d.Replicas)
	}
}
