package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/client"
)

// guardedEvents is the number of events with guards. All are due within one second, and the guards
// of half of them hold.
const guardedEvents = 10_000

// guardsMeasure publishes events with guards. It measures the time from the last due time until
// every event has been delivered or skipped.
func guardsMeasure() measure {
	return measure{system: almanac, name: "guarded events",
		run: func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
			db, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
			if err != nil {
				return nil, err
			}
			defer func() { _ = db.Close() }()
			const topic = "guarded"
			if _, err := db.Events.CreateTopic(ctx, topic, client.TopicOptions{}); err != nil {
				return nil, err
			}
			sub, err := db.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: "all"})
			if err != nil {
				return nil, err
			}
			defer func() { _ = sub.Close(ctx) }()
			first := time.Now().Add(5 * time.Second)
			events := make([]client.NewEvent, guardedEvents)
			for i := range events {
				key, relation := []byte("guarded/"+strconv.Itoa(i)), client.Equal
				if i%2 == 1 {
					relation = client.NotEqual
				}
				events[i].Due = first.Add(time.Duration(i) * time.Second / guardedEvents)
				events[i].OnlyIf.Compares = []client.Compare{client.CompareVersion(key, relation, 0)}
			}
			if _, err := db.Events.Publish(ctx, topic, events...); err != nil {
				return nil, err
			}
			for range guardedEvents / 2 {
				e, err := sub.Next(ctx)
				if err != nil {
					return nil, err
				}
				if err := sub.Ack(e); err != nil {
					return nil, err
				}
			}
			for {
				decided := 0
				for e, err := range db.Events.List(ctx, topic, client.EventFilter{Due: true}, 0) {
					if err != nil {
						return nil, err
					}
					if e.Decided != 0 {
						decided++
					}
				}
				if decided == guardedEvents {
					return figures{"late": time.Since(first.Add(time.Second)).Seconds()}, nil
				}
				if !pause(ctx, 20*time.Millisecond) {
					return nil, fmt.Errorf("only %d of %d guards were decided: %w", decided, guardedEvents, ctx.Err())
				}
			}
		}}
}
