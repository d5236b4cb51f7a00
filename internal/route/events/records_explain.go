package events

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// memberSearchTimeout bounds how long an unavailable range can delay the description of a job in
// another range.
const memberSearchTimeout = time.Second

// supportsAttempts reports whether all nodes can return attempts, and explain jobs.
func (g *Gateway) supportsAttempts(ctx context.Context) (bool, error) {
	if g.store.Level() >= timeline.AttemptsLevel {
		return true, nil
	}
	err := g.router.AwaitKnownLevel(ctx)
	return g.store.Level() >= timeline.AttemptsLevel, err
}

// explain asks the leader whether a ready job is running, or else why it is not.
func (x *recordsRead) explain(ctx context.Context, p base.Partition, j *timeline.JobView) error {
	reply, err := x.gateway.router.DeliveryStatuses(ctx, &wire.EventRead{
		Topic: x.topic.ID, From: p, To: p + 1,
		Records: &timeline.RecordQuery{
			Group: x.group, Jobs: []timeline.JobRef{{Partition: p, Ref: timeline.Ref{Position: j.Position}}},
		},
	})
	if err != nil || reply.Job == nil {
		return err
	}
	if execution := reply.Job.Running; execution != nil {
		j.Status = timeline.StatusRunning
		j.Attempts = slices.DeleteFunc(j.Attempts, func(a timeline.Attempt) bool { return !a.Outcome.Failed() })
		j.Attempts = append(j.Attempts, timeline.Attempt{Execution: *execution, Outcome: timeline.AttemptRunning})
		return nil
	}
	j.WaitsFor = reply.Job.Reason
	if !reply.Job.NoSession {
		return nil
	}
	found, complete := x.searchMembers(ctx)
	if found {
		j.WaitsFor = cmp.Or(j.WaitsFor, timeline.WaitBusyWorkers)
	} else if complete {
		j.WaitsFor = timeline.WaitNoWorker
	}
	return nil
}

// searchMembers reports whether any range knows of a member of the group, and whether all ranges
// have responded. A worker that polls has no session while its slots stay busy, but holds events.
func (x *recordsRead) searchMembers(ctx context.Context) (found, complete bool) {
	ctx, cancel := context.WithTimeout(ctx, memberSearchTimeout)
	defer cancel()
	var known atomic.Bool
	err := x.gateway.eachPart(ctx, x.topic, wholeTopic(x.topic), func(p part) error {
		reply, err := x.gateway.router.DeliveryStatuses(ctx,
			&wire.EventRead{Topic: x.topic.ID, From: p.from, To: p.to, Status: x.group})
		if slices.ContainsFunc(reply.Partitions, func(s wire.DeliveryStatus) bool { return s.Members+s.InFlight > 0 }) {
			known.Store(true)
		}
		return err
	})
	return known.Load(), err == nil
}
