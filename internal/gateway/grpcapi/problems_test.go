package grpcapi

import (
	"slices"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestStatusNamesTheProblemsOfTheOverview(t *testing.T) {
	_, c, _ := overviewed(t)
	overview, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil {
		t.Fatal(err)
	}
	status, err := c.Status(testContext(t), &almanacv1.StatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	var want []string
	for _, p := range overview.Problems {
		want = append(want, p.Text)
	}
	if !slices.Equal(status.Problems, want) ||
		!slices.Contains(want, "group mailer of topic orders has no subscriber") {
		t.Errorf("the status has %q, and the overview has %q", status.Problems, want)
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
