package replica

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestAwaitedJobsRespondOnceToEachWaiter(t *testing.T) {
	var x awaitedJobs
	var woken []base.GroupID
	job := func(seq uint64) timeline.JobRef {
		return timeline.JobRef{Ref: timeline.Ref{Position: base.Position{Seq: seq}}}
	}
	for g := base.GroupID(1); g <= 3; g++ {
		x.add(&jobWaiter{
			jobs: []timeline.JobRef{job(0), job(0), job(uint64(g))}, group: g, until: 10,
			done: func(error) { woken = append(woken, g) },
		})
	}
	x.applied(1, &command.Effects{Groups: []command.GroupChange{{Group: 2, Settled: []base.Position{{}}}}})
	x.applied(2, &command.Effects{
		Cancelled: []command.Cancelled{{Changes: []timeline.Changed{{Position: job(3).Position}}}},
	})
	x.run(x.next(3))
	if !slices.Equal(woken, []base.GroupID{2, 3, 1}) || x.next(10) != 0 {
		t.Errorf("the responses went to the groups %v, and %+v remains", woken, x)
	}
}
