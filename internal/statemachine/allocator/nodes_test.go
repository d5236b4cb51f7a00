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

func (v *View) order(t *testing.T, d catalogue.Drain) {
	t.Helper()
	if err := v.Catalogue.Put(catalogue.DrainKey(d.Node), catalogue.DrainTable.Encode(&d)); err != nil {
		t.Fatal(err)
	}
}

// held returns a view of so many nodes that all live, with one range on some of them.
func held(t *testing.T, nodes int, on ...base.NodeID) *View {
	t.Helper()
	v := view(t, nodes)
	v.DownAfter = 2 * minute.Sub(0)
	v.hold(t, catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, on))
	var all []base.NodeID
	for i := range nodes {
		all = append(all, base.NodeID(i+1))
	}
	v.report(t, all...)
	return v
}

func TestNodeStates(t *testing.T) {
	v := held(t, 6, 1, 2, 3)
	v.DownAfter = 20 * v.DeadAfter / 2
	v.order(t, catalogue.Drain{Node: 2})
	v.order(t, catalogue.Drain{Node: 3, OnlyLeaders: true})
	delete(v.Nodes, 4)
	v.Nodes[5].LastHeard = minute - clock.Mono(2*v.DeadAfter)
	v.Nodes[6].LastHeard = minute - clock.Mono(11*v.DeadAfter)
	status := v.Status(minute)
	for id, want := range map[base.NodeID]State{1: Up, 2: Draining, 3: Drained, 4: Joining, 5: Suspect, 6: Down} {
		if got := status[id].State; got != want {
			t.Errorf("node %d is %s, want %s", id, got, want)
		}
	}
	if s := status[1]; s.Ranges != 1 || s.Leaders != 1 || s.Learners != 0 {
		t.Errorf("%+v", s)
	}
}

// A rejected drain or removal returns an error that explains the obstacle.
func TestDrainAndRemoveExplainRejections(t *testing.T) {
	for _, x := range []struct {
		what  string
		v     *View
		drain catalogue.Drain // if set, else node 1 is removed
		dead  []base.NodeID
		want  string
	}{
		{"a drain with room elsewhere", held(t, 4, 1, 2, 3), catalogue.Drain{Node: 1}, nil, ""},
		{"a drain without room", held(t, 3, 1, 2, 3), catalogue.Drain{Node: 1}, nil,
			"range 10 needs 1 more live nodes"},
		{"a drain while the room is dead", held(t, 4, 1, 2, 3), catalogue.Drain{Node: 1}, []base.NodeID{4},
			"range 10 needs 1 more live nodes"},
		{"a drain of leaders", held(t, 3, 1, 2, 3), catalogue.Drain{Node: 1, OnlyLeaders: true}, nil, ""},
		{"a drain of leaders that have no followers", held(t, 2, 1), catalogue.Drain{Node: 1, OnlyLeaders: true}, nil,
			"range 10 has its only replica on node 1"},
		{"to remove a living node", held(t, 4, 1, 2, 3), catalogue.Drain{}, nil,
			"cannot remove node 1: it is alive and has replicas of 1 ranges"},
		{"to remove an empty node", held(t, 4, 2, 3, 4), catalogue.Drain{}, nil, ""},
		{"to remove a dead node", held(t, 4, 1, 2, 3), catalogue.Drain{}, []base.NodeID{1}, ""},
		{"to remove a node that a majority needs", held(t, 4, 1, 2, 3), catalogue.Drain{}, []base.NodeID{1, 3},
			"only 1 of its 3 replicas are on other live nodes"},
	} {
		for _, id := range x.dead {
			x.v.Nodes[id].LastHeard = 0
		}
		err := x.v.MayRemove(1, minute)
		if x.drain.Node != 0 {
			err = x.v.MayDrain(x.drain, minute)
		}
		if (err == nil) != (x.want == "") ||
			err != nil && (fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), x.want)) {
			t.Errorf("%s: %v", x.what, err)
		}
	}
}
