package events_test

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// With the smallest budget, each call makes one read. A listing would need one per 1,000 jobs.
func TestCountJobsNeedsFewReads(t *testing.T) {
	const ready, pending = 40_000, 7
	inWorld(t, 3, 5, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		w.well()
		groups := events.Groups{Gateway: w.at(2).events}
		if _, err := groups.Create(t.Context(), "t", "g", earliest); err != nil {
			t.Fatal(err)
		}
		jobs := slices.Repeat([]timeline.NewEvent{{DelayMS: 3_600_000}}, pending)
		for batch := range slices.Chunk(append(jobs, make([]timeline.NewEvent, ready)...), 1000) {
			if err := failed(groups.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
				t.Fatal(err)
			}
		}
		for _, c := range []struct {
			events.Selector
			jobs, calls uint64
		}{
			{events.Selector{States: []events.JobState{events.JobReady}}, ready, 2},
			{events.Selector{States: []events.JobState{events.JobReady}, Partition: new(base.Partition(0))}, ready, 2},
			{events.Selector{States: []events.JobState{events.JobPending, events.JobReady}}, ready + pending, 2},
			{events.Selector{States: []events.JobState{events.JobPending, events.JobDead}}, pending, 1},
		} {
			q := &events.JobQuery{Topic: "t", Group: "g", Selector: c.Selector, Budget: time.Nanosecond}
			var jobs, calls uint64
			for from := new(events.JobMark); from != nil; calls++ {
				q.From = *from
				other := events.Groups{Gateway: w.at(base.NodeID(1 + calls%3)).events}
				page, err := other.CountJobs(t.Context(), q, false)
				if err != nil {
					t.Fatal(err)
				}
				jobs += page.Jobs
				from = page.Next
			}
			if jobs != c.jobs || calls != c.calls {
				t.Errorf("%v: counted %d jobs in %d calls, want %d in %d", c.States, jobs, calls, c.jobs, c.calls)
			}
		}
		q := &events.JobQuery{Topic: "t", Group: "missing"}
		q.States = []events.JobState{events.JobReady}
		if _, err := groups.CountJobs(t.Context(), q, false); fault.KindOf(err) != fault.NotFound {
			t.Errorf("counting a missing group has failed with %v", err)
		}
	})
}
