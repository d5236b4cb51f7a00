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

// maxNamesakes limits the jobs with one ID that FindJobs returns from each range.
const maxNamesakes = 100

// FindJobs returns the jobs with a message ID, one for each ordering key, the latest first.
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
	jobs, err := g.candidates(ctx, group.Topic, p, id)
	if err != nil {
		return nil, err
	}
	var found []Record
	for len(jobs) > 0 {
		q := &timeline.RecordQuery{Group: group.ID, Jobs: jobs, OnlyEnded: true, Bytes: recordsBytes}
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
				found = append(found, Record{Partition: jobs[i].Partition, JobView: view})
			}
		}
		jobs = jobs[len(views):]
	}
	return found, nil
}

// candidates returns the jobs of one range that may have an ID. Below KeyedIDLevel, the ID alone
// names one job in each partition.
func (g *Gateway) candidates(
	ctx context.Context, topic base.TopicID, p part, id string,
) (jobs []timeline.JobRef, err error) {
	keyed, err := g.hasKeyedIDs(ctx)
	if err != nil {
		return nil, err
	}
	if !keyed {
		for n := p.from; n < p.to; n++ {
			jobs = append(jobs, timeline.JobRef{Partition: n, Ref: timeline.Ref{MessageID: id}})
		}
		return jobs, nil
	}
	q := &timeline.IDQuery{IDs: []string{id}, Limit: maxNamesakes}
	reply, err := g.router.ReadEvents(ctx, &wire.EventRead{Topic: topic, From: p.from, To: p.to, IDs: q})
	if err != nil {
		return nil, err
	}
	for _, m := range reply.Matches {
		ref := timeline.Ref{MessageID: id, KeyDigest: m.KeyDigest}
		jobs = append(jobs, timeline.JobRef{Partition: m.Partition, Ref: ref})
	}
	return jobs, nil
}
