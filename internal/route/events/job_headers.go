package events

import (
	"context"

	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// checkJobHeaders fails if one of the events has options that the cluster would ignore, because it
// has not reached their feature level. The API has validated their values.
func (g *Gateway) checkJobHeaders(ctx context.Context, events []timeline.NewEvent) error {
	if !g.awaitsJobHeaders(events) {
		return nil
	}
	return g.router.AwaitLevel(ctx, timeline.JobHeadersLevel, "a job's own attempts and expiry")
}

// awaitsJobHeaders reports whether checkJobHeaders must wait for the cluster's level.
func (g *Gateway) awaitsJobHeaders(events []timeline.NewEvent) bool {
	if g.store.Level() >= timeline.JobHeadersLevel {
		return false
	}
	for i := range events {
		if found, _ := timeline.CheckJobHeaders(events[i].Headers); found {
			return true
		}
	}
	return false
}
