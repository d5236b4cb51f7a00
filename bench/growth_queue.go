package main

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// ackedQueue runs jobs in a closed loop: a request publishes one job, and ends when the job's ack
// is committed. Publishers that did not wait would starve the workers of bandwidth.
type ackedQueue struct {
	publisher *client.Client
	payloads  workload.Filler
	firstJob  int64 // keeps the message IDs distinct from those of earlier queues
	jobs      atomic.Int64
	waiting   sync.Map // maps a job's message ID to a channel that is closed after its ack

	ctx     context.Context // ends when a worker fails
	cancel  context.CancelCauseFunc
	workers sync.WaitGroup
}

// openAckedQueue starts a worker of the busy topic at each node, because all deliveries to a worker
// pass through the link of its node.
func openAckedQueue(ctx context.Context, endpoints []string) (*ackedQueue, error) {
	publisher, err := client.Open(ctx, client.Options{Endpoints: endpoints})
	if err != nil {
		return nil, err
	}
	q := &ackedQueue{
		publisher: publisher, payloads: workload.NewFiller(1, cappedValueSize), firstJob: time.Now().UnixNano(),
	}
	q.ctx, q.cancel = context.WithCancelCause(ctx)
	for _, endpoint := range endpoints {
		q.workers.Go(func() { q.cancel(q.work(endpoint)) })
	}
	return q, nil
}

func (q *ackedQueue) close() {
	q.cancel(nil)
	q.workers.Wait()
	_ = q.publisher.Close()
}

func (q *ackedQueue) work(endpoint string) error {
	c, err := client.Open(q.ctx, client.Options{
		Endpoints: []string{endpoint}, DialOptions: []grpc.DialOption{workload.OnlyAt(endpoint)},
	})
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	s, err := c.Events.Subscribe(q.ctx, client.SubscribeOptions{Topic: busyTopic, Group: jobGroup})
	if err != nil {
		return err
	}
	for {
		job, err := s.Next(q.ctx)
		if err != nil {
			return err
		}
		if err := s.Ack(job); err != nil {
			return err
		}
		q.workers.Go(func() { q.confirm(s, job.MessageID) })
	}
}

// confirm ends the request of a job once its ack is committed.
func (q *ackedQueue) confirm(s *client.Subscription, id string) {
	if err := s.Flush(q.ctx); err != nil {
		q.cancel(err)
		return
	}
	acked, found := q.waiting.LoadAndDelete(id)
	if found {
		close(acked.(chan struct{}))
	}
}

// request is a value for Load.Request.
func (q *ackedQueue) request(int) workload.Request {
	return func(ctx context.Context, _ *rand.Rand, _ int) (int, error) { return 1, q.runJob(ctx) }
}

func (q *ackedQueue) runJob(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	number := q.firstJob + q.jobs.Add(1)
	// The ID selects the partition. Without one, a client fills one partition at a time.
	job := client.NewEvent{MessageID: workload.MessageID(number), Payload: q.payloads.Value(number)}
	acked := make(chan struct{})
	q.waiting.Store(job.MessageID, acked)
	defer q.waiting.Delete(job.MessageID)
	if _, err := q.publisher.Events.Publish(ctx, busyTopic, job); err != nil {
		return err
	}
	select {
	case <-acked:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-q.ctx.Done():
		return context.Cause(q.ctx)
	}
}
