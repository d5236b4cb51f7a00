package events

import (
	"context"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// deadQueue is one partition's input to the merge of dead letters by time.
type deadQueue struct {
	partition base.Partition
	below     *uint64 // the partition's element of JobMark.Below; 0 if nothing remains
	newestMS  int64   // no remaining match has died later
	buffered  []Job   // the next matches, if they have been read
	sparse    bool    // the last read found no match
}

// readNewestDead lists dead jobs by a k-way merge of the partitions, the newest first.
func (l *jobListing) readNewestDead(ctx context.Context, partitions part) error {
	queues := make([]deadQueue, partitions.to-partitions.from)
	if len(l.at.Below) == 0 {
		l.at.Below = slices.Repeat([]uint64{math.MaxUint64}, len(queues))
	}
	if len(l.at.Below) != len(queues) {
		return errForeignToken()
	}
	for i := range queues {
		queues[i] = deadQueue{
			partition: partitions.from + base.Partition(i), below: &l.at.Below[i], newestMS: math.MaxInt64,
		}
	}
	bufferedBytes := 0
	for q := newestQueue(queues); q != nil; q = newestQueue(queues) {
		if len(q.buffered) > 0 {
			if !l.take(&q.buffered[0]) {
				return errListed
			}
			*q.below = q.buffered[0].Number
			q.setBuffered(q.buffered[1:])
			continue
		}
		// The merge makes progress only after it has read every partition.
		if l.reads > len(queues) && l.overBudget() {
			return errListed
		}
		if bufferedBytes > timeline.MaxPageBytes { // read them again later, so that memory stays bounded
			for i := range queues {
				queues[i].buffered = nil
			}
			bufferedBytes = 0
		}
		size, err := l.fill(ctx, q)
		if err != nil {
			return err
		}
		bufferedBytes += size
	}
	return nil
}

// newestQueue returns the queue that may have the newest match, or nil if all are exhausted.
func newestQueue(queues []deadQueue) (newest *deadQueue) {
	for i := range queues {
		q := &queues[i]
		if *q.below > 0 && (newest == nil || q.newestMS > newest.newestMS) {
			newest = q
		}
	}
	return newest
}

func (q *deadQueue) setBuffered(jobs []Job) {
	q.buffered = jobs
	if len(jobs) > 0 {
		*q.below = jobs[0].Number + 1
		q.newestMS = jobs[0].FailedMS
	}
}

// fill reads the next page of a queue, and returns its size in bytes.
func (l *jobListing) fill(ctx context.Context, q *deadQueue) (size int, err error) {
	l.reads++
	limit := l.readLimit(!q.sparse)
	reply, err := l.router.ReadEvents(ctx, &wire.EventRead{
		Topic: l.at.Topic, From: q.partition, To: q.partition + 1,
		DeadLetters: &wire.DeadLetters{Group: l.at.Group, From: *q.below, Limit: limit, Backward: true},
	})
	if err != nil {
		return 0, err
	}
	var matches []Job
	for _, d := range reply.DeadLetters.DeadLetters {
		size += d.Event.Weight() + len(d.Error)
		q.newestMS = d.DiedMS
		if j := deadJob(q.partition, &d); l.query.matches(&j) {
			matches = append(matches, j)
		}
	}
	*q.below = reply.DeadLetters.Next
	q.sparse = len(matches) == 0
	q.setBuffered(matches)
	return size, nil
}
