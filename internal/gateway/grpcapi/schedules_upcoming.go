package grpcapi

import (
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const maxUpcomingRuns = 5

// withUpcomingRuns is like scheduleMessage, but adds the next runs. They include the zone's
// offsets, so that a reader needs neither cron rules nor the same version of the time zones.
func (s *schedulesServer) withUpcomingRuns(found *timeline.FoundSchedule, rules *recur.Cache) *almanacv1.Schedule {
	m := scheduleMessage(found, rules)
	times, err := rules.Compile(found.Rule)
	if err != nil || m.NextMs == 0 {
		return m
	}
	for _, ms := range upcomingRuns(found, times, m.NextMs, s.now().UnixMilli()) {
		m.Upcoming = append(m.Upcoming,
			&almanacv1.ScheduleRun{DueMs: ms, UtcOffsetSeconds: int32(times.OffsetSeconds(ms))})
	}
	return m
}

// upcomingRuns returns the run at nextMS, and the following ones that are not overdue.
func upcomingRuns(s *timeline.FoundSchedule, times *recur.Times, nextMS, nowMS int64) []int64 {
	runs := []int64{nextMS}
	if s.PendingMS != 0 {
		runs = append(runs, s.PendingMS) // A user may have postponed it beyond other runs.
	}
	for at, planned := max(s.PlannedMS, nowMS), 0; at != recur.Never && planned < maxUpcomingRuns; {
		at = times.Next(at)
		if at != recur.Never && !slices.Contains(s.SpentMS, at) {
			runs = append(runs, at)
			planned++
		}
	}
	slices.Sort(runs)
	runs = slices.Compact(runs)
	return runs[:min(len(runs), maxUpcomingRuns)]
}
