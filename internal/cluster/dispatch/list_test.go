package dispatch

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// jobs lists all pages of the first partition's jobs. It also returns the number of pages.
func (f *fixture) jobs(running bool, limit uint32) (list []base.Position, pages int) {
	f.t.Helper()
	p := modelParts[0]
	req := wire.JobsRequest{
		Topic: p.Topic, Group: 1, From: p.Partition, To: p.Partition + 1, Running: running, Limit: limit,
	}
	for ; req.From < req.To; pages++ {
		page, err := f.d.Jobs(f.now, f.nowMS, f.e, &req)
		if err != nil || len(page.List) > int(limit) {
			f.t.Fatalf("the page has %d jobs: %v", len(page.List), err)
		}
		for _, j := range page.List {
			list = append(list, j.Event.Position)
		}
		req.From, req.After = page.Next, page.After
	}
	return list, pages
}

func (f *fixture) failAll(kind timeline.FailureKind, ps []base.Position) {
	b := timeline.SettleBatch{Partition: modelParts[0], Group: 1}
	for _, pos := range ps {
		b.Failures = append(b.Failures, timeline.Failure{Position: pos, Kind: kind, Attempt: 1, DelayMS: 1})
	}
	f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{b}})
}

func TestJobsAreEitherRunningOrRetrying(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	ps := f.due(0, 30)
	f.open(1, 30, modelParts[0])
	f.pump()
	f.failAll(timeline.FailureNack, ps[:10])
	f.nowMS += 1000
	f.tell(1, SessionUpdate{Granted: 35, Taken: 30})
	f.send()
	f.tell(1, SessionUpdate{Granted: 35, Taken: 33}) // three retries run, and two are only prefetched
	for _, limit := range []uint32{1, 7, 100} {
		if got, _ := f.jobs(true, limit); !slices.Equal(got, slices.Concat(ps[:3], ps[10:])) {
			t.Errorf("in pages of %d, the running jobs are %v", limit, got)
		}
		if got, _ := f.jobs(false, limit); !slices.Equal(got, ps[3:10]) {
			t.Errorf("in pages of %d, the retrying jobs are %v", limit, got)
		}
	}
}

func TestJobsSkipsEventsSetAsideInBoundedSteps(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	ps := f.due(0, maxExaminedJobs+2)
	f.failAll(timeline.FailureAside, ps[:maxExaminedJobs+1])
	f.failAll(timeline.FailureNack, ps[maxExaminedJobs+1:])
	if got, pages := f.jobs(false, 100); !slices.Equal(got, ps[maxExaminedJobs+1:]) || pages != 2 {
		t.Errorf("%d pages list %d jobs", pages, len(got))
	}
}
