package diagnosis

import (
	"fmt"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The samples of a node that was queried slightly earlier than the others, or that is down, stay
// aligned with the right intervals.
func TestChartsAlignAndSumNodes(t *testing.T) {
	of := func(step int64, points ...uint64) *wire.Stats {
		return &wire.Stats{
			Step: step, Series: []wire.Series{
				{Metric: "m", Points: points}, {Metric: "late", IsMax: true, Points: points},
			},
		}
	}
	for name, x := range map[string]struct {
		nodes map[base.NodeID]*wire.Stats
		want  string
	}{
		"alike":       {map[base.NodeID]*wire.Stats{1: of(50, 10, 20), 2: of(50, 30)}, "[1 5] [0.01 0.03]"},
		"asked early": {map[base.NodeID]*wire.Stats{1: of(50, 10, 20, 70), 2: of(49, 30)}, "[1 5] [0.01 0.03]"},
		"down": {map[base.NodeID]*wire.Stats{1: of(50, 10, 20), 2: of(47, 30)},
			"[3 0 1 2] [0.03 0 0.01 0.02]"},
		"down for long": {map[base.NodeID]*wire.Stats{1: of(500, 10), 2: of(47, 30)}, "[1] [0.01]"},
	} {
		if got := charts(x.nodes, x.nodes[1].Step); fmt.Sprint(got[0].Points, got[1].Points) != x.want {
			t.Errorf("%s: %v %v, want %s", name, got[0].Points, got[1].Points, x.want)
		}
	}
}

func TestGroupProblemsCountUncheckedGroups(t *testing.T) {
	state := &inspection{
		groups: []*almanacv1.GroupOverview{{Topic: "t", Group: "a", State: almanacv1.GroupState_GROUP_STATE_PAUSED}},
		lags: map[groupName]timeline.Backlog{
			{topic: "t", group: "a"}: {Lag: 1}, {topic: "t", group: "b"}: {Lag: 1}, {topic: "t", group: "c"}: {Lag: 1},
			{topic: "t", group: "d"}: {},
		},
	}
	if problems := state.groupProblems(); len(problems) != 2 ||
		!strings.Contains(problems[1].Text, "2 more were not checked") {
		t.Errorf("got %v", problems)
	}
}

func TestEnumerate(t *testing.T) {
	for want, ids := range map[string][]uint64{
		"node 3 has": {3}, "nodes 1 and 3 have": {3, 1}, "nodes 1, 2 and 3 have": {1, 2, 3},
		"nodes 1, 2, 3, 4, 5 and 2 more have": {1, 2, 3, 4, 5, 6, 7},
	} {
		if got := enumerate("node", "has", "have", ids); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// A range that still has a quorum is reported as being repaired, and one without a quorum as lost.
func TestLostRangesAreReported(t *testing.T) {
	on := func(id base.RangeID, instances ...base.InstanceID) *base.RangeDescriptor {
		d := &base.RangeDescriptor{Range: id}
		for i, instance := range instances {
			d.Replicas = append(d.Replicas,
				base.ReplicaDescriptor{Node: base.NodeID(i + 1), Instance: instance, Role: base.RoleVoter})
		}
		return d
	}
	say := func(ranges ...*base.RangeDescriptor) string {
		s := &allocator.Survey{}
		for _, d := range ranges {
			s.FindLost(d, func(n base.NodeID) (base.InstanceID, bool) { return base.InstanceID(n), true })
		}
		text := ""
		for _, p := range lostRanges(s) {
			text += p.Text + "\n"
		}
		return text
	}
	if got := say(on(4, 1, 2, 3), on(5, 1)); got != "" {
		t.Errorf("nothing is lost, and it says %q", got)
	}
	joint := on(8, 9, 2, 3) // its third replica does not count before the first two agree
	joint.Replicas[2].Role = base.RoleIncoming
	if got := say(joint); !strings.Contains(got, "range 8 is permanently lost") {
		t.Errorf("half of the old voters are lost, and it says %q", got)
	}
	got := say(on(4, 1, 2, 9), on(5, 1, 9, 9), on(6, 9), on(7, 1, 2, 3))
	for _, want := range []string{
		"nodes 1, 2 and 3 have lost", "range 4 is about to get new replicas", "ranges 5 and 6 are permanently lost",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("%q does not say %q", got, want)
		}
	}
	own := NodeStatus{System: *on(1, 9), Nodes: []base.NodeDescriptor{{Node: 1, Instance: 1}}}
	if got := lostRanges(lostSystem(own)); len(got) != 1 ||
		!strings.Contains(got[0].Text, "range 1 is permanently lost") {
		t.Errorf("the system range is lost, and it says %v", got)
	}
}

func TestOracleIsUnavailableWithoutLeader(t *testing.T) {
	s, _ := oracleState(0, fault.New(fault.Deadline, "range 1 has no leader"))
	if s != almanacv1.OracleState_ORACLE_STATE_UNAVAILABLE {
		t.Errorf("without a leader the oracle is %s", s)
	}
}
