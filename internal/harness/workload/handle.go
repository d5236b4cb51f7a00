package workload

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/client"
)

// Handle benchmarks the processing of events in transactions. It first publishes events. The
// benchmark clients then join one consumer group and process l.Count events, with one transaction
// per batch. For each event, the transaction writes a key, publishes a follow-up event and acks the
// original event. The reported latency is the time to receive one batch and commit its transaction.
func (e *Events) Handle(ctx context.Context, keyspace string, l Load, w io.Writer) (Tally, error) {
	fmt.Fprintln(w, "publishing the events")
	// Publish more events than the benchmark processes. A client that has finished still holds its
	// prefetched events, so the other clients need extra events to finish.
	first := Load{
		Clients: 16, Batch: 1000, Count: l.Count + int64(3*l.Clients*l.Batch), Seed: l.Seed, Request: e.Publish(AtOnce),
	}
	if t, err := first.Run(ctx, io.Discard); err != nil || t.FirstError != nil {
		return Tally{}, cmp.Or(err, t.FirstError)
	}
	r := &receiver{}
	for range l.Clients {
		s, err := e.Subscriber.Events.Subscribe(ctx,
			client.SubscribeOptions{Topic: e.Topic, Group: "bench", Prefetch: 2 * l.Batch})
		if err != nil {
			return Tally{}, r.leave(ctx, err)
		}
		r.members = append(r.members, &member{Subscription: s})
	}
	l.Request = func(i int) Request {
		c, s := e.Publishers[i%len(e.Publishers)], r.members[i].Subscription
		transact := func(ctx context.Context, n int) (int, error) {
			ctx, cancel := context.WithTimeout(ctx, gracePeriod)
			defer cancel()
			batch, err := s.NextBatch(ctx, n)
			if err != nil {
				return 0, err
			}
			onAttempt := conflictCounter(&e.Conflicts)
			if _, err := c.Update(ctx, func(tx *client.Tx) error {
				onAttempt()
				return handle(tx.WithKeyspace(keyspace), s, e.Topic, batch)
			}); err != nil {
				// Events that the client kept would use up its prefetch, and stall it.
				return 0, errors.Join(err, s.Nack(client.NackOptions{Delay: time.Millisecond}, batch...))
			}
			return len(batch), nil
		}
		return untilComplete(transact)
	}
	t, err := l.Run(ctx, w)
	return t, r.leave(ctx, err)
}

// handle imitates a service that processes a batch in a transaction. For each event, it stores a
// result and schedules a follow-up event that is due in an hour. It then acks the batch.
func handle(tx *client.Tx, s *client.Subscription, topic string, batch []*client.Event) error {
	next := make([]client.NewEvent, len(batch))
	for i, e := range batch {
		if err := tx.Put(Key(int(binary.BigEndian.Uint64(e.Payload))), e.Payload); err != nil {
			return err
		}
		next[i] = client.NewEvent{Payload: e.Payload, Delay: time.Hour}
	}
	if err := tx.Publish(topic, next...); err != nil {
		return err
	}
	return tx.Ack(s, batch...)
}

// untilComplete returns a request that repeats step until it has completed all operations. A step
// can complete fewer, because a subscription returns only the events that have already arrived.
func untilComplete(step func(ctx context.Context, n int) (int, error)) Request {
	return func(ctx context.Context, _ *rand.Rand, n int) (done int, err error) {
		for done < n && err == nil {
			var did int
			did, err = step(ctx, n-done)
			done += did
		}
		return done, err
	}
}
