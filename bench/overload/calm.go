package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const (
	calmTopic    = "calm"
	calmInterval = 200 * time.Millisecond
	// calmAckDeadline is short enough to expire during an overload that blocks its extensions.
	calmAckDeadline = 10 * time.Second
	longJobID       = "long"
)

// calmQueue is a queue beside the overload. It gets five jobs a second, and runs one endless job.
type calmQueue struct {
	client *client.Client
	ctx    context.Context
	cancel context.CancelFunc
	tasks  *errgroup.Group
	ticker *time.Ticker

	mu         sync.Mutex
	waiting    map[string]time.Time // the jobs that have not run, by ID
	maxDelay   time.Duration
	longStarts int64
}

func startCalmQueue(ctx context.Context, t *trial) (*calmQueue, error) {
	policy := &almanacv1.GroupPolicy{AckDeadlineMs: new(calmAckDeadline.Milliseconds())}
	if err := t.createQueue(ctx, calmTopic, policy); err != nil {
		return nil, err
	}
	c, err := t.connect(ctx)
	if err != nil {
		return nil, err
	}
	q := &calmQueue{client: c, waiting: make(map[string]time.Time)}
	ctx, q.cancel = context.WithCancel(ctx)
	q.tasks, q.ctx = errgroup.WithContext(ctx)
	q.tasks.Go(func() error { return c.Events.Work(q.ctx, workOptions(calmTopic, 20), q.handle) })
	q.enqueue(longJobID)
	if err := q.drain(); err != nil {
		return nil, err
	}
	q.ticker = time.NewTicker(calmInterval)
	q.tasks.Go(q.produce)
	return q, nil
}

func (q *calmQueue) produce() error {
	for id := 0; ; id++ {
		select {
		case <-q.ticker.C:
			q.enqueue(fmt.Sprint(id))
		case <-q.ctx.Done():
			return nil
		}
	}
}

// enqueue publishes a job in the background until the node accepts it. Refusals count as delay.
func (q *calmQueue) enqueue(id string) {
	q.mu.Lock()
	q.waiting[id] = time.Now()
	q.mu.Unlock()
	q.tasks.Go(func() error {
		for q.ctx.Err() == nil {
			if _, err := q.client.Events.Publish(q.ctx, calmTopic, client.NewEvent{MessageID: id}); err == nil {
				break
			}
			time.Sleep(calmInterval)
		}
		return nil
	})
}

func (q *calmQueue) handle(ctx context.Context, e *client.Event) error {
	q.recordStart(e.MessageID)
	if e.MessageID == longJobID {
		<-ctx.Done()
	}
	return ctx.Err()
}

func (q *calmQueue) recordStart(id string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if id == longJobID {
		q.longStarts++
	} else if since, ok := q.waiting[id]; ok {
		q.maxDelay = max(q.maxDelay, time.Since(since))
	}
	delete(q.waiting, id)
}

func (q *calmQueue) drain() error {
	return localcluster.Until(q.ctx, "the calm queue's jobs to start", func() (bool, error) {
		q.mu.Lock()
		defer q.mu.Unlock()
		return len(q.waiting) == 0, nil
	})
}

// stop waits for the remaining jobs, and adds the queue's figures to an outcome.
func (q *calmQueue) stop(o *outcome) error {
	q.ticker.Stop()
	err := q.drain()
	q.mu.Lock()
	o.calmDelay, o.calmRestarts = q.maxDelay, q.longStarts-1
	q.mu.Unlock()
	q.cancel()
	return errors.Join(err, q.tasks.Wait())
}
