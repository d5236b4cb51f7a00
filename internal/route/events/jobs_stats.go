package events

import (
	"context"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// tallyBytes keeps a page of a tally, and so its hold on a snapshot, to some milliseconds.
const tallyBytes = 32 << 20

// JobStats counts a group's unfinished and dead jobs by state.
type JobStats struct {
	timeline.Tally
	Running uint64
	NowMS   int64           // the timestamp oracle's time when the count began
	Group   catalogue.Group // its ID is 0 if the group is missing
}

// OldestReadyMS returns for how long the oldest ready job has been ready.
func (s *JobStats) OldestReadyMS() int64 {
	if s.Ready == 0 {
		return 0
	}
	return max(s.NowMS-s.ReadyMS, 0)
}

// JobStats counts a group's jobs. A missing group counts as one that starts at the earliest event.
func (g Groups) JobStats(ctx context.Context, topic, name string) (stats JobStats, err error) {
	if err := g.router.AwaitLevel(ctx, timeline.TallyLevel, "the statistics of a queue"); err != nil {
		return stats, err
	}
	err = g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		now, err := g.router.FreshTimestamp(ctx)
		if err != nil {
			return err
		}
		group, err := g.groupIfAny(ctx, t, name)
		if err != nil {
			return err
		}
		stats = JobStats{NowMS: now.Millis(), Group: group}
		var mu sync.Mutex
		return g.eachPart(ctx, t, wholeTopic(t), func(p part) error {
			q := &timeline.TallyQuery{
				Group: group.ID, NowMS: now.Millis(), From: timeline.TallyMark{Partition: p.from}, Bytes: tallyBytes,
			}
			tally, err := g.tallyRange(ctx, t.ID, p, q)
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			stats.Add(&tally)
			stats.Running += uint64(len(q.Running))
			return nil
		})
	})
	return stats, err
}

// groupIfAny is like group, but returns the zero Group if there is none. It still fails if t is a
// cached topic that has been deleted, so that onTopic looks the name up again.
func (g Groups) groupIfAny(ctx context.Context, t *catalogue.Topic, name string) (catalogue.Group, error) {
	group, missing := g.group(ctx, t, name)
	if fault.KindOf(missing) != fault.NotFound {
		return group, missing
	}
	current, err := g.Topic(ctx, t.Name)
	if err == nil && current.ID != t.ID {
		err = missing
	}
	return catalogue.Group{}, err
}

// tallyRange adds up all pages of one range, after it has filled in q.Running.
func (g Groups) tallyRange(
	ctx context.Context, topic base.TopicID, p part, q *timeline.TallyQuery,
) (total timeline.Tally, err error) {
	q.Running, err = g.runningIn(ctx, topic, q.Group, p)
	if err != nil {
		return total, err
	}
	for q.From.Partition < p.to {
		reply, err := g.router.ReadEvents(ctx, &wire.EventRead{Topic: topic, From: p.from, To: p.to, Tally: q})
		if err != nil {
			return total, err
		}
		total.Add(&reply.Tally.Tally)
		q.From = reply.Tally.Next
	}
	return total, nil
}

// runningIn asks the leader of one range for a group's running jobs.
func (g Groups) runningIn(
	ctx context.Context, topic base.TopicID, group base.GroupID, p part,
) (running []timeline.TallyJob, err error) {
	req := &wire.JobsRequest{
		Topic: topic, Group: group, From: p.from, To: p.to, Running: true, Limit: timeline.MaxPageEvents,
	}
	for req.From < req.To {
		page, err := g.router.Jobs(ctx, req)
		if err != nil {
			return nil, err
		}
		for _, j := range page.List {
			running = append(running, timeline.TallyJob{Partition: j.Partition, Position: j.Event.Position})
		}
		req.From, req.After = page.Next, page.After
	}
	return running, nil
}
