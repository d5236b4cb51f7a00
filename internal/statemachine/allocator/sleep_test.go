package allocator

import (
	"maps"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// sleepingView returns a view of three nodes with sleeping ranges, which node 1 leads.
func sleepingView(t *testing.T, ranges uint32) *View {
	v, c := view(t, 3, 1, 2, 3), catalogue.Counters{Range: 10}
	for topic := range base.TopicID(ranges) {
		span := (&catalogue.Topic{ID: topic + 1, Partitions: 1}).Span()
		v.hold(t, catalogue.NewRange(c.Range, span, 0, topic+1, []base.NodeID{1, 2, 3}))
		for id := base.NodeID(1); id <= 3; id++ {
			v.set(id, Replica{Range: c.Range, Replica: base.ReplicaID(id), IsLeader: id == 1, Term: 7, Last: 9, Asleep: true})
		}
		c.Range++
	}
	return v
}

func TestWakes(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*View)
		want   []base.NodeID
	}{
		"healthy":          {func(*View) {}, nil},
		"a dead follower":  {func(v *View) { v.Nodes[2].LastHeard = 0 }, nil},
		"a dead leader":    {func(v *View) { v.Nodes[1].LastHeard = 0 }, []base.NodeID{2, 3}},
		"a lost quorum":    {func(v *View) { v.Nodes[2].LastHeard, v.Nodes[3].LastHeard = 0, 0 }, []base.NodeID{1}},
		"a missing member": {func(v *View) { v.Report(3, false, nil, []base.RangeID{10}) }, []base.NodeID{1, 2}},
		"a lagging member": {func(v *View) {
			v.set(3, Replica{Range: 10, Replica: 3, Term: 7, Last: 8})
		}, []base.NodeID{1, 2}},
		"a member that has the last entry, but has missed its commit": {func(v *View) {
			v.set(1, Replica{Range: 10, Replica: 1, IsLeader: true, Term: 7, Last: 9, Commit: 9, Asleep: true})
			v.set(2, Replica{Range: 10, Replica: 2, Term: 7, Last: 9, Commit: 9, Asleep: true})
			v.set(3, Replica{Range: 10, Replica: 3, Term: 7, Last: 9, Commit: 8, Asleep: true})
		}, []base.NodeID{1, 2, 3}},
		"a new term, in which the leader has yet to report": {func(v *View) {
			v.Forget(1)
			v.Since = minute
		}, nil},
	} {
		v := sleepingView(t, 1)
		c.change(v)
		if got := slices.Sorted(maps.Keys(v.Pass(minute).Wakes())); !slices.Equal(got, c.want) {
			t.Errorf("%s: placement wakes the replicas on the nodes %v, want %v", name, got, c.want)
		}
	}
}

func TestWakesArePaced(t *testing.T) {
	v := sleepingView(t, maxWakes+10)
	v.Nodes[1].LastHeard, v.scanLimit = 0, 1
	first := v.Pass(minute).Wakes()[2]
	for _, id := range first { // node 3 still reports these ranges as asleep
		v.set(2, Replica{Range: id, Replica: 2, Term: 7, Last: 9})
	}
	if rest := v.Pass(minute).Wakes()[2]; len(first) != maxWakes || len(rest) != 10 {
		t.Errorf("two passes wake %d and %d replicas", len(first), len(rest))
	}
}
