package events_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// With the smallest budget, each call makes one read.
func TestJobsReadsOnlyThePartitionOfTheSelectedKey(t *testing.T) {
	const keys, jobsPerKey = 20, 3
	inWorld(t, 3, 5, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 8})
		w.well()
		groups := events.Groups{Gateway: w.at(2).events}
		if _, err := groups.Create(t.Context(), "t", "g", earliest); err != nil {
			t.Fatal(err)
		}
		batch := events.Batch{Topic: "t"}
		for n := range keys * jobsPerKey {
			batch.Events = append(batch.Events, timeline.NewEvent{OrderingKey: fmt.Append(nil, n%keys)})
		}
		if err := failed(groups.Publish(t.Context(), batch)); err != nil {
			t.Fatal(err)
		}
		q := &events.JobQuery{Topic: "t", Group: "g", Budget: time.Nanosecond}
		q.States = []events.JobState{events.JobReady}

		// A node that reads all partitions can end its page in the middle of the first.
		taken := 0
		midway, err := groups.Jobs(t.Context(), q, func(*events.Job) bool {
			taken++
			return taken < 2
		})
		if err != nil || midway == nil || taken != 2 {
			t.Fatalf("the first page has ended at %v after %d jobs: %v", midway, taken, err)
		}
		midway.After.DueMS += time.Hour.Milliseconds() // This is after the jobs of all partitions.

		for _, event := range batch.Events[:keys] {
			q.Event.OrderingKey = event.OrderingKey
			starts := []events.JobMark{{}}
			if events.PartitionOf(&event, 8, 0) > midway.Partition {
				starts = append(starts, *midway)
			}
			for _, q.From = range starts {
				page, err := groups.CountJobs(t.Context(), q, false)
				if err != nil || page.Jobs != jobsPerKey || page.Next != nil {
					t.Errorf("key %s from %v: got %+v, %v", event.OrderingKey, q.From, page, err)
				}
			}
		}
	})
}
