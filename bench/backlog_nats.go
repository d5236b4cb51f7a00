package main

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	natsgo "github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// natsQueue is a stream of scheduled messages, which NATS deduplicates by their IDs.
type natsQueue struct {
	*natsStream
	name string
	next atomic.Int64
}

func (c *cluster) natsQueue(ctx context.Context, name string) (queue, error) {
	s, err := c.stream(ctx, jetstream.StreamConfig{
		Name: name, AllowMsgSchedules: true, AllowBatchPublish: true, Duplicates: backlogOver,
	}, backlogClients, backlogBatch)
	return &natsQueue{natsStream: s, name: name}, err
}

// target is the subject to which NATS republishes a message when it is due.
func (q *natsQueue) target() string { return q.subject + "due" }

func (q *natsQueue) schedule(due func(int64) time.Time) func(int) workload.Request {
	return func(i int) workload.Request {
		return func(ctx context.Context, _ *rand.Rand, batch int) (int, error) {
			publisher, err := jetstreamext.NewFastPublisher(q.js[i],
				jetstreamext.FastPublishFlowControl{AckTimeout: requestTimeout})
			for k := 1; k <= batch && err == nil; k++ {
				n := q.next.Add(1)
				m := q.scheduled(int(n), due(n), q.target())
				if m.Header.Set(natsgo.MsgIdHdr, workload.MessageID(n)); k < batch {
					_, err = publisher.AddMsg(m)
				} else {
					_, err = publisher.CommitMsg(ctx, m)
				}
			}
			if err != nil {
				return 0, err
			}
			return batch, nil
		}
	}
}

func (q *natsQueue) consume(ctx context.Context, count int64, deadline time.Time) (int64, error) {
	config := jetstream.ConsumerConfig{
		Durable: "group", FilterSubject: q.target(), AckPolicy: jetstream.AckExplicitPolicy,
		MaxAckPending: deliverMembers * natsPrefetch,
	}
	// The members count their acks, so that no query for the progress competes with the burst.
	// Only the last ack waits for a confirmation.
	var received, acked atomic.Int64
	for _, js := range q.js[:deliverMembers] {
		group, err := js.CreateOrUpdateConsumer(ctx, q.name, config)
		if err != nil {
			return 0, err
		}
		reading, err := group.Consume(func(m jetstream.Msg) {
			ack := m.Ack
			if received.Add(1) == count {
				ack = func() error { return m.DoubleAck(ctx) }
			}
			if ack() == nil {
				acked.Add(1)
			}
		}, jetstream.PullMaxMessages(natsPrefetch))
		if err != nil {
			return 0, err
		}
		defer reading.Stop()
	}
	return awaitCount(ctx, &acked, count, deadline), ctx.Err()
}

// awaitCount waits until n has reached count, or until the deadline. It returns the value of n.
func awaitCount(ctx context.Context, n *atomic.Int64, count int64, deadline time.Time) int64 {
	for n.Load() < count && time.Now().Before(deadline) && pause(ctx, 10*time.Millisecond) {
	}
	return n.Load()
}
