package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	backlogClients = 30
	backlogBatch   = 100
	// backlogOver is the period over which the due times of a backlog are scattered.
	backlogOver = 24 * time.Hour
	// outboxClients is the number of clients that each write a key and schedule an event in one
	// transaction.
	outboxClients = 64
	// The lateness of events is measured at this rate per second, for this long.
	steadyRate     = 2000
	steadyDuration = 10 * time.Second
)

// backlog compares the systems on scheduled events that have unique IDs and scattered due times.
func (p *plan) backlog() {
	ph := phase{name: "backlog", once: true, alternate: true}
	ours := ph.add(backlogMeasure(almanac))
	const scheduling, burst = "schedule events with IDs over 24 h", "deliver and ack a burst from the backlog"
	for _, s := range []system{river, nats} {
		peer := ph.add(backlogMeasure(s))
		versus := ", vs. " + string(s)
		p.row("backlog", scheduling+versus, perSecond, ours.as("scheduled"), peer.as("scheduled"), ratioAtLeast(1))
		p.row("backlog", "events in the backlog"+versus, count, ours.as("backlog"), peer.as("backlog"), noTarget)
		p.row("backlog", burst+versus, perSecond, ours.as("burst rate"), peer.as("burst rate"), ratioAtLeast(1))
		p.row("backlog", "events in the burst"+versus, count, ours.as("burst"), peer.as("burst"), noTarget)
	}
	p.row("backlog", scheduling+", all vs. the first tenth", perSecond, ours.as("scheduled"), ours.as("first"),
		ratioAtLeast(0.75))
	p.row("backlog", burst+" vs. fresh events", perSecond, ours.as("burst rate"), ours.as("fresh"), ratioAtLeast(0.8))
	p.phases = append(p.phases, ph)

	ph = phase{name: "lateness beside a backlog", once: true, alternate: true}
	ours = ph.add(backlogLatenessMeasure())
	title := fmt.Sprintf("lateness of %s events/s while a backlog grows at half speed, vs. sleeping and relaying, ",
		thousands(steadyRate))
	p.row("backlog-lateness", title+"p50", seconds, ours.as("late p50"), ours.as("relay p50"), noTarget)
	p.row("backlog-lateness", title+"p99", seconds, ours.as("late p99"), ours.as("relay p99"), atMost(0.040))
	p.row("backlog-lateness", "scheduling that backlog at full speed", perSecond, ours.as("scheduled"), ref{}, noTarget)
	p.row("backlog-lateness", "events in that backlog", count, ours.as("backlog"), ref{}, noTarget)
	p.phases = append(p.phases, ph)

	ph = phase{name: "outbox"}
	peer := ph.add(riverOutboxMeasure())
	ours = ph.add(outboxMeasure())
	p.row("outbox", fmt.Sprintf("write a key and schedule an event in one transaction, %d clients", outboxClients),
		perSecond, ours.as("rate"), peer.as("rate"), ratioAtLeast(1))
	p.phases = append(p.phases, ph)
}

// queue is a topic of Almanac, or its equivalent in another system.
type queue interface {
	// schedule returns requests that schedule events with unique IDs. due maps the number of an
	// event to its due time.
	schedule(due func(n int64) time.Time) func(client int) workload.Request
	// consume receives and acks events until it has acked count of them, or until the deadline. It
	// returns how many it has acked.
	consume(ctx context.Context, count int64, deadline time.Time) (int64, error)
	close()
}

func (c *cluster) queue(ctx context.Context, name string) (queue, error) {
	switch c.system {
	case river:
		return c.riverQueue(ctx)
	case nats:
		return c.natsQueue(ctx, name)
	}
	events, done, err := c.topic(ctx, name, client.TopicOptions{})
	if err != nil {
		return nil, err
	}
	events.IDs, events.Members = true, deliverMembers
	return topicQueue{events, done}, nil
}

// backlogMeasure fills a queue with events that stay pending. It then adds a third as many that are
// all due at the same instant, and consumes those.
func backlogMeasure(s system) measure {
	return measure{system: s, name: "backlog", run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		f := figures{}
		if s == almanac {
			fresh, err := b.consumeFresh(ctx, c)
			if err != nil {
				return nil, err
			}
			f["fresh"] = fresh
		}
		q, err := c.queue(ctx, "backlog")
		if err != nil {
			return nil, err
		}
		defer q.close()
		scattered := q.schedule(workload.ScatteredTimes(time.Now().Add(time.Hour), backlogOver))
		first, err := fill(ctx, scattered, b.backlog/10, b.backlogTime)
		if err != nil {
			return nil, err
		}
		rest, err := fill(ctx, scattered, b.backlog-first.Ops, b.backlogTime-first.Elapsed)
		if err != nil {
			return nil, err
		}
		f["first"], f["backlog"] = first.PerSecond(), float64(first.Ops+rest.Ops)
		f["scheduled"] = f["backlog"] / (first.Elapsed + rest.Elapsed).Seconds()
		return f, b.burst(ctx, q, f, max(first.Quantile(100), rest.Quantile(100)))
	}}
}

// backlogLatenessMeasure fills a topic at full speed, and then measures the lateness of other
// events while the compactions of that backlog are still running.
func backlogLatenessMeasure() measure {
	return measure{system: almanac, name: "lateness",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			q, err := c.queue(ctx, "backlog")
			if err != nil {
				return nil, err
			}
			defer q.close()
			scattered := q.schedule(workload.ScatteredTimes(time.Now().Add(time.Hour), backlogOver))
			t, err := fill(ctx, scattered, b.backlog, b.backlogTime)
			if err != nil {
				return nil, err
			}
			f := figures{"backlog": float64(t.Ops), "scheduled": t.PerSecond()}
			return f, q.(topicQueue).latenessBeside(ctx, scattered, t.PerSecond()/2, f)
		}}
}

// fill sends requests until they have scheduled count events, or until the limit has passed.
func fill(ctx context.Context, r func(int) workload.Request, count int64, limit time.Duration) (workload.Tally, error) {
	t, err := workload.Load{
		Clients: backlogClients, Batch: backlogBatch, Count: count, Duration: max(limit, 1), Seed: 1, Request: r,
	}.Run(ctx, io.Discard)
	if err == nil && t.Errors+t.Rejected > 0 {
		err = fmt.Errorf("%d events were rejected and %d failed; first error: %v", t.Rejected, t.Errors, t.FirstError)
	}
	return t, err
}

// consumeFresh returns the rate at which events are delivered and acked just after they were
// published to an empty cluster.
func (b *bench) consumeFresh(ctx context.Context, c *cluster) (float64, error) {
	q, err := c.queue(ctx, "fresh")
	if err != nil {
		return 0, err
	}
	defer q.close()
	t, err := fill(ctx, q.schedule(workload.AtOnce), b.backlog/10, b.backlogTime)
	if err != nil {
		return 0, err
	}
	start := time.Now()
	acked, err := q.consume(ctx, t.Ops, start.Add(b.backlogTime))
	return float64(acked) / time.Since(start).Seconds(), err
}

// burst schedules events for one instant, and measures how fast they are consumed from that instant
// on. The figures f describe the backlog, and slowest is its longest request. Together they
// determine how far ahead the instant has to be.
func (b *bench) burst(ctx context.Context, q queue, f figures, slowest time.Duration) error {
	count := int64(f["backlog"]) / 3
	// Scheduling is slower now than its average so far, because the backlog is at its largest.
	allowed := time.Second + time.Duration(2*float64(count)/f["scheduled"]*float64(time.Second))
	instant := time.Now().Add(allowed + 2*slowest + time.Second)
	t, err := fill(ctx, q.schedule(func(int64) time.Time { return instant }), count, allowed)
	if err != nil {
		return err
	}
	if late := time.Since(instant); late > 0 {
		return fmt.Errorf("the last event of the burst was scheduled %v after its due time", late)
	}
	acked, err := q.consume(ctx, t.Ops, instant.Add(b.backlogTime))
	f["burst"], f["burst rate"] = float64(acked), float64(acked)/time.Since(instant).Seconds()
	return err
}

// topicQueue is the queue of Almanac.
type topicQueue struct {
	events *workload.Events
	done   func()
}

func (q topicQueue) schedule(due func(int64) time.Time) func(int) workload.Request {
	return q.events.Publish(due)
}

func (q topicQueue) consume(ctx context.Context, count int64, deadline time.Time) (int64, error) {
	t, err := q.events.Consume(ctx, count, time.Until(deadline))
	return t.Ops, err
}

func (q topicQueue) close() { q.done() }

// latenessBeside adds to f the lateness of events that fall due at a steady rate, and that of
// relayLateness. Meanwhile, the requests r add events to the same topic at the given rate.
func (q topicQueue) latenessBeside(ctx context.Context, r func(int) workload.Request, rate float64, f figures) error {
	filling, stop := context.WithCancel(ctx)
	filled := make(chan workload.Tally, 1)
	go func() {
		// The load ends only when it is cancelled, so its error says nothing.
		t, _ := workload.Load{
			Clients: backlogClients, Batch: backlogBatch, Rate: rate, Seed: 1, Request: r,
		}.Run(filling, io.Discard)
		filled <- t
	}()
	e := q.events
	steady := &workload.Events{Topic: e.Topic, Publishers: e.Publishers, Subscriber: e.Subscriber, Payloads: e.Payloads}
	load := workload.Load{Clients: 2, Batch: backlogBatch, Count: int64(steadyRate * steadyDuration.Seconds()), Seed: 1}
	var relayed workload.Fired
	relayErr := make(chan error, 1)
	go func() {
		var err error
		relayed, err = relayLateness(ctx, time.Now().Add(workload.FireLead(load)), steadyDuration)
		relayErr <- err
	}()
	fired, err := steady.Fire(ctx, load, steadyDuration, io.Discard)
	err = cmp.Or(err, <-relayErr)
	stop()
	t := <-filled
	if err != nil {
		return err
	}
	if t.Errors+t.Rejected > 0 || t.PerSecond() < 0.9*rate {
		return fmt.Errorf("the backlog grew at %.0f events/s instead of %.0f; first error: %v",
			t.PerSecond(), rate, t.FirstError)
	}
	if lost := fired.Missing + fired.Rejected + fired.Errors; lost > 0 {
		return fmt.Errorf("%d events were not delivered", lost)
	}
	f["late p50"], f["relay p50"] = fired.Quantile(50).Seconds(), relayed.Quantile(50).Seconds()
	f["late p99"], f["relay p99"] = fired.Quantile(99).Seconds(), relayed.Quantile(99).Seconds()
	return nil
}

// outboxMeasure runs transactions that each write a key and schedule an event with an ID.
func outboxMeasure() measure {
	return measure{system: almanac, name: "outbox",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			events, done, err := c.topic(ctx, "outbox", client.TopicOptions{})
			if err != nil {
				return nil, err
			}
			defer done()
			due := workload.ScatteredTimes(time.Now().Add(time.Hour), backlogOver)
			request := func(i int) workload.Request {
				return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
					n := random.Int64()
					id, value := workload.MessageID(n), events.Payloads.Value(n)
					_, err := events.Publishers[i%nodes].Update(ctx, func(tx *client.Tx) error {
						if err := tx.Put([]byte("order/"+id), value); err != nil {
							return err
						}
						return tx.Publish(events.Topic, client.NewEvent{MessageID: id, Payload: value, Due: due(n)})
					})
					return 1, err
				}
			}
			return b.drive(ctx, c, workload.Load{
				Clients: outboxClients, Batch: 1, Rate: b.fixedRate(500), Seed: 1, Request: request,
			})
		}}
}
