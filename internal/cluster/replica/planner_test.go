package replica

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestPlanStepWithNoOverlapEndsBeforeTheNextRun(t *testing.T) {
	const hour = 3_600_000
	for name, test := range map[string]struct {
		nowMS int64
		want  timeline.PlanStep
	}{
		"after a put":       {5, timeline.PlanStep{FromMS: 5, ToMS: hour - 1}},
		"just before a run": {hour - 1, timeline.PlanStep{FromMS: hour - 1, ToMS: hour, RunsMS: []int64{hour}}},
		"at a run":          {hour, timeline.PlanStep{FromMS: hour - 1, ToMS: 2*hour - 1, RunsMS: []int64{hour}}},
		"after an outage": {
			3.5 * hour, timeline.PlanStep{FromMS: hour - 1, ToMS: 4*hour - 1, RunsMS: []int64{hour}, Skipped: 2},
		},
	} {
		b := planBuilder{plan: timeline.Plan{ClockMS: test.nowMS}}
		got := b.step(&timeline.Schedule{
			PlannedMS:  test.want.FromMS,
			Definition: timeline.Definition{Rule: recur.Rule{EveryMS: hour}, NoOverlap: true},
		})
		if !reflect.DeepEqual(got, test.want) || b.runs != 1 {
			t.Errorf("%s: got %+v, which counts as %d runs; want %+v", name, got, b.runs, test.want)
		}
	}
}
