package allocator

import (
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A chain keeps the replica count that a user set, until that count equals its policy's.
func TestChainKeepsRequestedLength(t *testing.T) {
	v := view(t, 5, 1, 2, 3, 4)
	d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, []base.NodeID{1, 2, 3})
	d.Protocol, d.ConfigEpoch, d.Term, d.NextReplica = base.ProtocolChain, 7, 7, 4
	for i := range d.Replicas {
		d.Replicas[i].Role = base.RoleServing
	}
	report := func() {
		for _, r := range d.Replicas {
			is := Replica{
				Range: 10, Replica: r.Replica, ConfigEpoch: d.ConfigEpoch, Active: true, Effective: true, Commit: 9,
			}
			v.Report(r.Node, true, []Replica{is}, nil).LastHeard = minute
		}
	}
	var steps []string
	step := func(s ChainStep) {
		steps = append(steps, s.String())
		if s.Record == nil { // the replica answers that it takes no part
			v.Pasts.Of(10).Decided(s.Chain, s.Decision, minute)
			v.Pasts.Of(10).Fenced(s.Fence.Replica, s.Chain.Epoch)
			return
		}
		d.ConfigEpoch, d.Term, d.Replicas, d.Target = s.Record.Epoch, s.Record.Term, s.Record.Members, s.Target
		for _, r := range d.Replicas {
			d.NextReplica = max(d.NextReplica, r.Replica+1)
		}
		if s.Then != nil {
			v.move(t, *s.Then)
		}
		v.hold(t, d)
		report()
	}
	v.hold(t, d)
	report()
	at := uint8(0)
	order := func(do ChainVerb, on base.NodeID) {
		t.Helper()
		for more := true; more; {
			s, _, err := v.Pass(minute).Order(&ChainOrder{Range: 10, Do: do, Nodes: []base.NodeID{on}, At: at})
			if err != nil {
				t.Fatal(err)
			}
			step(s)
			more = s.Record == nil || s.More
		}
		for range 9 {
			next := v.Pass(minute).Chains()
			if len(next) == 0 {
				return
			}
			step(next[0])
		}
		t.Fatalf("the chain finds no rest: %q", steps)
	}
	order(ExtendChain, 4)
	if len(d.Replicas) != 4 || d.Target != 4 || d.Replicas[3].Role != base.RoleServing {
		t.Errorf("with another one: %+v, %q", d, steps)
	}
	steps = nil
	order(ShortenChain, 1)
	if want := "2 1 3 4 in term"; len(steps) == 0 || !strings.HasPrefix(steps[0], want) {
		t.Errorf("the steps are %q; want the head to hand over first", steps)
	}
	if _, there := d.ReplicaOn(1); there || len(d.Replicas) != 3 || d.Target != 0 {
		t.Errorf("without the head: %+v, %q", d, steps)
	}
	order(ShortenChain, 2)
	if len(d.Replicas) != 2 || d.Target != 2 {
		t.Errorf("with two: %+v, %q", d, steps)
	}
	at, steps = 1, nil
	order(ExtendChain, 2)
	if d.Replicas[0].Node != 2 || len(d.Replicas) != 3 {
		t.Errorf("with another head: %+v, %q", d, steps)
	}
	if _, _, err := v.Pass(minute).Order(&ChainOrder{
		Range: 10, Do: ExtendChain, Nodes: []base.NodeID{1}, At: 2,
	}); fault.KindOf(err) != fault.Unavailable {
		t.Errorf("a position while another replica is on its way to its own: %v", err)
	}
	if _, _, err := v.Pass(minute).Order(&ChainOrder{
		Range: 10, Do: ExtendChain, Nodes: []base.NodeID{1}, At: 5,
	}); fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), "at position 5: the chain is too short") {
		t.Errorf("a position beyond the end: %v", err)
	}
	if ended, cause := v.Pass(minute).Ended(); len(ended) != 1 || cause[0] != "" {
		t.Errorf("ended: %v, %q", ended, cause)
	}
	v.Catalogue.Delete(base.PointSpan(catalogue.MoveKey(10)))
	at = 0
	order(ShortenChain, 2)
	v.Nodes[d.Replicas[1].Node].LastHeard -= clock.Mono(minute / 2)
	for _, x := range []struct {
		do   ChainVerb
		on   base.NodeID
		want string
	}{
		{ExtendChain, d.Replicas[0].Node, "already"}, {ExtendChain, 5, "is unreachable"},
		{ExtendChain, 9, "no node 9"},
		{ShortenChain, 1, "no replica on node 1"},
		{ShortenChain, d.Replicas[0].Node, "no other reachable node is known to have all data"},
	} {
		_, _, err := v.Pass(minute).Order(&ChainOrder{Range: 10, Do: x.do, Nodes: []base.NodeID{x.on}})
		if !slices.Contains([]fault.Kind{fault.Invalid, fault.NotFound}, fault.KindOf(err)) ||
			!strings.Contains(err.Error(), x.want) {
			t.Errorf("%d on node %d: %v, want %q", x.do, x.on, err, x.want)
		}
	}
	v.order(t, catalogue.Drain{Node: 1})
	if _, _, err := v.Pass(minute).Order(&ChainOrder{Range: 10, Do: ExtendChain,
		Nodes: []base.NodeID{1}}); err == nil || !strings.Contains(err.Error(), "node 1 is drained") {
		t.Errorf("a replica on a drained node: %v", err)
	}
	is := v.replica(d.Replicas[0].Node, 10)
	is.Next = base.ProtocolRaft
	v.Report(d.Replicas[0].Node, false, []Replica{is}, nil)
	for _, do := range []ChainVerb{ReorderChain, ExtendChain, ShortenChain} {
		_, _, err := v.Pass(minute).Order(&ChainOrder{Range: 10, Do: do, Nodes: []base.NodeID{d.Replicas[0].Node}})
		if fault.KindOf(err) != fault.Unavailable ||
			!strings.Contains(err.Error(), "changing its replication protocol") {
			t.Errorf("%d while the protocol changes: %v", do, err)
		}
	}
}
