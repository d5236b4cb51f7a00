package events

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// FindJobs returns the job with a message ID from each partition that has one, the latest first.
// Unlike other lookups, it does not need the ordering key that selects the partition.
func (g *Gateway) FindJobs(ctx context.Context, topic, groupName, id string) (found []Record, err error) {
	if len(id) > timeline.MaxMessageID {
		return nil, nil // No job has such an ID, and the query would repeat it for each partition.
	}
	err = g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		group, err := g.group(ctx, t, groupName)
		if err != nil {
			return err
		}
		found = nil
		var mu sync.Mutex
		return g.eachPart(ctx, t, wholeTopic(t), func(p part) error {
			jobs, err := g.findJobsInRange(ctx, &group, p, id)
			mu.Lock()
			defer mu.Unlock()
			found = append(found, jobs...)
			return err
		})
	})
	slices.SortFunc(found, func(a, b Record) int {
		return cmp.Or(b.Position.Compare(a.Position), cmp.Compare(a.Partition, b.Partition))
	})
	return found, err
}

func (g *Gateway) findJobsInRange(ctx context.Context, group *catalogue.Group, p part, id string) ([]Record, error) {
	var found []Record
	for p.from < p.to {
		q := &timeline.RecordQuery{Group: group.ID, OnlyEnded: true, Bytes: recordsBytes}
		for n := p.from; n < p.to; n++ {
			q.Jobs = append(q.Jobs, timeline.JobRef{Partition: n, Ref: timeline.Ref{MessageID: id}})
		}
		reply, err := g.router.ReadEvents(ctx, &wire.EventRead{Topic: group.Topic, From: p.from, To: p.to, Records: q})
		if err != nil {
			return nil, err
		}
		views := reply.Records.Jobs
		if len(views) == 0 {
			return nil, catalogue.GroupDeleted(group.Name)
		}
		for i, view := range views {
			if view.Status != timeline.StatusUnknown {
				found = append(found, Record{Partition: q.Jobs[i].Partition, JobView: view})
			}
		}
		p.from += base.Partition(len(views))
	}
	return found, nil
}
