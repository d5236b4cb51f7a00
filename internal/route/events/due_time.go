package events

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// dueToleranceMS lets a client with a slightly fast clock pass its current time as a due time.
const dueToleranceMS = 500

// checkDue rejects a due time that the cluster's time has passed only because it is ahead of its
// clocks (T6). The event would fall due at once. A due time of 0 is always valid.
func (g *Gateway) checkDue(dueMS int64) *fault.Error {
	if dueMS == 0 {
		return nil
	}
	median, _ := g.store.MedianClock()
	if dueMS <= median.LatestMS+dueToleranceMS {
		return nil
	}
	nowMS := g.store.Timestamps().OracleTime()
	if dueMS > nowMS || !base.Leads(nowMS, median.LatestMS) {
		return nil
	}
	lead := time.Duration(nowMS-median.LatestMS) * time.Millisecond
	f := fault.New(fault.Invalid,
		"an event that is due at %s would run at once, because the cluster's time is %v ahead of its clocks",
		time.UnixMilli(dueMS).UTC().Format(time.RFC3339), lead.Round(time.Second)).
		WithRemedy("schedule the event with a delay instead, and see `almanac cluster status`")
	// The outbox relay recognizes the error by this field.
	f.RetryAfterMS = dueMS - median.LatestMS
	return f
}

// checkDueTimes returns the error of the first event that checkDue rejects.
func (g *Gateway) checkDueTimes(events []timeline.NewEvent) *fault.Error {
	for i := range events {
		if f := g.checkDue(events[i].DueMS); f != nil {
			return f
		}
	}
	return nil
}

// rejectSkippedDueTimes adds the events that checkDue rejects to b.Rejected. In an atomic batch,
// one such event rejects all.
func (g *Gateway) rejectSkippedDueTimes(b *Batch) {
	first := g.checkDueTimes(b.Events)
	if first == nil {
		return
	}
	rejected := make([]*fault.Error, len(b.Events))
	copy(rejected, b.Rejected)
	for i := range rejected {
		switch {
		case rejected[i] != nil:
		case b.Atomic:
			rejected[i] = first
		default:
			rejected[i] = g.checkDue(b.Events[i].DueMS)
		}
	}
	b.Rejected = rejected
}
