package events

import (
	"context"
	"math"
	"sync"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// readSucceeded lists the succeeded jobs that have a record, or the expired ones, the newest first.
func (l *jobListing) readSucceeded(ctx context.Context, t *catalogue.Topic, partitions part) error {
	if !l.query.matchesError("") || l.query.boundsFailureTime() {
		return nil // A succeeded job has no failure, so a scan would find nothing.
	}
	state := l.query.States[0]
	if state == JobExpired {
		if err := l.router.AwaitKnownLevel(ctx); err != nil {
			return err
		}
		if l.store.Level() < timeline.JobHeadersLevel {
			return nil // No job has expired yet, and the previous release would reject the query.
		}
	}
	for {
		page, err := l.succeededPage(ctx, t, partitions)
		if err != nil {
			return err
		}
		for _, s := range page.Jobs {
			j := Job{State: state, EndedMS: s.End.MS, Job: wire.Job{Partition: s.End.Partition, Event: s.Event}}
			if !l.offer(&j) {
				return errListed
			}
			l.at.setLastEnd(s.End)
		}
		if page.Next == (timeline.JobEnd{}) {
			return nil
		}
		l.at.setLastEnd(page.Next)
		if l.overBudget() {
			return errListed
		}
	}
}

// succeededPage merges the next page of every range.
func (l *jobListing) succeededPage(
	ctx context.Context, t *catalogue.Topic, partitions part,
) (page timeline.SucceededPage, err error) {
	q := &timeline.SucceededQuery{Group: l.at.Group, Before: l.at.lastEnd(), Limit: l.readLimit(l.reads == 0)}
	q.Expired = l.query.only(JobExpired)
	l.reads++
	var mu sync.Mutex
	err = l.eachPart(ctx, t, partitions, func(p part) error {
		reply, err := l.router.ReadEvents(ctx, &wire.EventRead{Topic: t.ID, From: p.from, To: p.to, Succeeded: q})
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		page.Merge(reply.Succeeded)
		return nil
	})
	return page, err
}

// lastEnd returns the end before which a listing of succeeded jobs continues.
func (m *JobMark) lastEnd() timeline.JobEnd {
	if m.Number == 0 {
		return timeline.JobEnd{MS: math.MaxInt64}
	}
	return timeline.JobEnd{MS: int64(min(m.Number, math.MaxInt64)), Partition: m.Partition, Position: m.After}
}

func (m *JobMark) setLastEnd(e timeline.JobEnd) {
	m.Number = uint64(e.MS)
	m.Partition, m.After = e.Partition, e.Position
}
