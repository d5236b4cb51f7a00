package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// deliverMembers is the number of members in the consumer group.
const deliverMembers = 4

const handledEvents = 50_000

// deliverMeasure publishes events for b.duration while the members of a group receive and ack them.
// The rate counts the time until the last ack.
func deliverMeasure(s system, publishers, batch int) measure {
	return measure{system: s, name: "deliver", run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		deliver := c.deliverAlmanac
		if s == nats {
			deliver = c.deliverNATS
		}
		before, err := c.cpu()
		if err != nil {
			return nil, err
		}
		acked, took, err := deliver(ctx,
			workload.Load{Clients: publishers, Batch: batch, Rate: b.fixedRate(6_000), Duration: b.duration, Seed: 1})
		if err != nil {
			return nil, err
		}
		if acked == 0 {
			return nil, fmt.Errorf("no events were delivered")
		}
		after, err := c.cpu()
		return figures{"rate": float64(acked) / took.Seconds(), "cpu": (after - before).Seconds() / float64(acked)}, err
	}}
}

// handleMeasure measures the throughput of processing events in transactions.
func handleMeasure(members, batch int) measure {
	return measure{system: almanac, name: "handle",
		run: func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
			events, done, err := c.topic(ctx, "handle", client.TopicOptions{})
			if err != nil {
				return nil, err
			}
			defer done()
			before, err := c.cpu()
			if err != nil {
				return nil, err
			}
			t, err := events.Handle(ctx, "",
				workload.Load{Clients: members, Batch: batch, Count: handledEvents, Seed: 1},
				io.Discard)
			if err == nil && (t.Ops == 0 || t.Errors > 0) {
				err = fmt.Errorf("%d events were processed and %d failed: %w", t.Ops, t.Errors, t.FirstError)
			}
			if err != nil {
				return nil, err
			}
			after, err := c.cpu()
			return figures{"rate": t.PerSecond(), "cpu": (after - before).Seconds() / float64(t.Ops)}, err
		}}
}

func (c *cluster) deliverAlmanac(ctx context.Context, l workload.Load) (int64, time.Duration, error) {
	events, done, err := c.topic(ctx, "deliver", client.TopicOptions{})
	if err != nil {
		return 0, 0, err
	}
	defer done()
	events.Members = deliverMembers
	t, err := events.PublishAndConsume(ctx, l, io.Discard)
	if err == nil && t.Errors > 0 {
		err = fmt.Errorf("%d events were not delivered: %w", t.Errors, t.FirstError)
	}
	return t.Ops, t.Elapsed, err
}

// natsPrefetch is how many messages a NATS consumer requests ahead. It is the same for Almanac.
const natsPrefetch = 10_000

// deliverNATS is the NATS equivalent of deliverAlmanac. Instead of sending batches, each publisher
// keeps up to l.Batch messages in flight.
func (c *cluster) deliverNATS(ctx context.Context, l workload.Load) (int64, time.Duration, error) {
	s, err := c.stream(ctx, jetstream.StreamConfig{Name: "deliver"}, l.Clients+deliverMembers, l.Batch)
	if err != nil {
		return 0, 0, err
	}
	defer s.close()
	config := jetstream.ConsumerConfig{
		Durable: "group", AckPolicy: jetstream.AckExplicitPolicy, MaxAckPending: deliverMembers * natsPrefetch,
	}
	var group jetstream.Consumer
	for _, js := range s.js[l.Clients:] {
		if group, err = js.CreateOrUpdateConsumer(ctx, "deliver", config); err != nil {
			return 0, 0, err
		}
		// Ack errors can be ignored here, because the final loop below waits until every message is
		// acked.
		reading, err := group.Consume(func(m jetstream.Msg) { _ = m.Ack() }, jetstream.PullMaxMessages(natsPrefetch))
		if err != nil {
			return 0, 0, err
		}
		defer reading.Stop()
	}
	start := time.Now()
	l.Request, l.Batch = s.window(l.Batch), 1
	t, err := l.Run(ctx, io.Discard)
	if err != nil {
		return 0, 0, err
	}
	if t.Errors > 0 {
		return 0, 0, fmt.Errorf("%d publishes failed: %w", t.Errors, t.FirstError)
	}
	for _, js := range s.js[:l.Clients] {
		select {
		case <-js.PublishAsyncComplete():
		case <-ctx.Done():
			return 0, 0, ctx.Err()
		}
	}
	for {
		i, err := group.Info(ctx)
		if err != nil {
			return 0, 0, err
		}
		if i.NumPending == 0 && i.NumAckPending == 0 {
			return int64(i.AckFloor.Stream), time.Since(start), nil
		}
		if !pause(ctx, 10*time.Millisecond) {
			return 0, 0, ctx.Err()
		}
	}
}
