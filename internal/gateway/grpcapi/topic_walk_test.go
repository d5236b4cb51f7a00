package grpcapi

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestWalkReportsHungTopicAndContinuesAfterIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var topics []string
		for i := range 1000 {
			topics = append(topics, fmt.Sprintf("%03d", i))
		}
		read := func(ctx context.Context, topic string) (string, bool, error) {
			switch topic {
			case "007":
				<-ctx.Done()
				return "", false, ctx.Err()
			case "008":
				return "", false, catalogue.UnknownTopic(topic)
			}
			ctx, cancel := context.WithTimeout(ctx, 50*time.Millisecond) // The read takes this long.
			defer cancel()
			<-ctx.Done()
			return topic, false, nil
		}
		var found, unavailable []string
		for rest := topics; len(rest) > 0; {
			began := time.Now()
			reads, next := walkTopics(t.Context(), rest, read)
			if took := time.Since(began); took > topicReadTimeout || len(reads) == len(topics) {
				t.Errorf("a page of %d topics took %v", len(reads), took)
			}
			for _, r := range reads {
				if r.unavailable {
					unavailable = append(unavailable, r.topic)
				} else if r.value != "" {
					found = append(found, r.value)
				}
			}
			rest = rest[len(reads):]
			if (len(rest) == 0) != (next == "") || (next != "" && next != rest[0]) {
				t.Fatalf("the walk continues at %q, with %d topics left", next, len(rest))
			}
		}
		if !slices.Equal(unavailable, []string{"007"}) || !slices.Equal(found, slices.Delete(topics, 7, 9)) {
			t.Errorf("the walk has read %d topics, and reports %q as unavailable", len(found), unavailable)
		}
	})
}

func TestUpcomingRunsFollowMovesAndOmitOverdueRuns(t *testing.T) {
	times, err := recur.Compile(recur.Rule{EveryMS: 1000})
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		pendingMS, nowMS int64
		spent, want      []int64
	}{
		"cancelled":   {want: []int64{2000, 3000, 4000, 5000, 6000}},
		"earlier":     {pendingMS: 500, want: []int64{500, 2000, 3000, 4000, 5000}},
		"postponed":   {pendingMS: 3500, want: []int64{2000, 3000, 3500, 4000, 5000}},
		"already run": {pendingMS: 1000, spent: []int64{3000}, want: []int64{1000, 2000, 4000, 5000, 6000}},
		"overdue":     {pendingMS: 1000, nowMS: 4500, want: []int64{1000, 5000, 6000, 7000, 8000}},
	} {
		s := &timeline.FoundSchedule{PendingMS: c.pendingMS}
		s.Rule = recur.Rule{EveryMS: 1000}
		s.PlannedMS, s.SpentMS = 1000, c.spent
		if got := upcomingRuns(s, times, nextRun(s, new(recur.Cache)), c.nowMS); !slices.Equal(got, c.want) {
			t.Errorf("%s: the runs are %v, want %v", name, got, c.want)
		}
	}
}
