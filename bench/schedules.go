package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	schedulesTopic = "schedules"
	// scheduleClients is high because a put has no batch form, and waits for its first run.
	scheduleClients = 512
	// maxSchedulesIdle limits -idle in this workload. The live heap is measured after a forced
	// garbage collection, so the nodes need only the time to finish their background work.
	maxSchedulesIdle = 10 * time.Second
	// burstTimeout is how long after their time all runs must have arrived and been planned again.
	burstTimeout = time.Minute
)

// schedulesMeasure creates b.schedules daily schedules, of which a tenth, the burst, fire at the
// same instant. It measures the time until their runs have arrived and until their next runs are
// pending. It also compares the memory of idle nodes before and afterwards, with a thousandth of
// the schedules and with all of them.
func schedulesMeasure() measure {
	return measure{system: almanac, name: "schedules",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			events, done, err := c.topic(ctx, schedulesTopic, client.TopicOptions{})
			if err != nil {
				return nil, err
			}
			defer done()
			db := events.Subscriber
			sub, err := db.Events.Subscribe(ctx,
				client.SubscribeOptions{Topic: schedulesTopic, Group: "all", Prefetch: 10_000})
			if err != nil {
				return nil, err
			}
			defer func() { _ = sub.Close(ctx) }()

			// The other schedules are spread over 12 hours, and do not run during the benchmark.
			few, burst, idle := max(b.schedules/1000, 1), b.schedules/10, min(b.idle, maxSchedulesIdle)
			first := time.Now().Add(6 * time.Hour)
			later := func(n int64) time.Time { return first.Add(time.Duration(n%(12*3600)) * time.Second) }
			if _, err := putSchedules(ctx, events, 0, few, later); err != nil {
				return nil, err
			}
			before, err := c.idleMemory(ctx, idle)
			if err != nil {
				return nil, err
			}
			rate, err := putSchedules(ctx, events, few, b.schedules-burst, later)
			if err != nil {
				return nil, err
			}

			// The instant is part of the rule, so it must be chosen before the burst is created.
			lead := 5*time.Second + time.Duration(2*float64(burst)/rate*float64(time.Second))
			at := time.Now().Add(lead).Truncate(time.Second)
			if _, err := putSchedules(ctx, events, b.schedules-burst, b.schedules,
				func(int64) time.Time { return at }); err != nil {
				return nil, err
			}
			if err := awaitPending(ctx, db, at, burst, at); err != nil {
				return nil, fmt.Errorf("invalid measurement: the burst was not ready before its time: %w", err)
			}

			// The subscriber continues through the last idle period, to notice late duplicates.
			runs := &runLog{at: at, missing: make(map[string]bool), complete: make(chan struct{})}
			for n := b.schedules - burst; n < b.schedules; n++ {
				runs.missing[scheduleName(n)] = true
			}
			receiving, stop := context.WithCancel(ctx)
			var receiver sync.WaitGroup
			defer receiver.Wait()
			defer stop()
			receiver.Go(func() { runs.receive(receiving, sub) })

			if !pause(ctx, time.Until(at)) {
				return nil, ctx.Err()
			}
			if err := awaitPending(ctx, db, at.Add(24*time.Hour), burst, at.Add(burstTimeout)); err != nil {
				return nil, fmt.Errorf("the schedules were not planned again: %w", err)
			}
			planned := time.Since(at)
			select {
			case <-runs.complete:
			case <-time.After(time.Until(at.Add(burstTimeout))):
			case <-ctx.Done():
			}
			after, err := c.idleMemory(ctx, idle)
			if err != nil {
				return nil, err
			}
			stop()
			receiver.Wait()
			if err := runs.check(); err != nil {
				return nil, err
			}
			return figures{
				"created": rate, "arrived": runs.last.Sub(at).Seconds(), "planned": planned.Seconds(),
				"heap with few": before.heap, "heap with all": after.heap, "more heap": after.heap - before.heap,
				"more resident": after.resident - before.resident,
			}, nil
		}}
}

func scheduleName(n int64) string { return fmt.Sprintf("schedule-%07d", n) }

// putSchedules creates the schedules with the numbers in [from, to), and returns how many it
// created per second. Schedule n runs daily at the time of day of at(n).
func putSchedules(
	ctx context.Context, events *workload.Events, from, to int64, at func(n int64) time.Time,
) (rate float64, err error) {
	var taken atomic.Int64
	t, err := workload.Load{
		Clients: int(min(scheduleClients, to-from)), Batch: 1, Count: to - from, Seed: 1,
		Request: func(i int) workload.Request {
			db := events.Publishers[i%len(events.Publishers)]
			return func(ctx context.Context, _ *rand.Rand, _ int) (int, error) {
				n := from + taken.Add(1) - 1
				if _, err := db.Schedules.Put(ctx, events.Topic, scheduleName(n), client.ScheduleDefinition{
					Cron: at(n).UTC().Format("5 4 15 * * *"), Payload: events.Payloads.Value(n),
				}); err != nil {
					return 0, err
				}
				return 1, nil
			}
		},
	}.Run(ctx, io.Discard)
	if err == nil && t.Ops < to-from {
		err = fmt.Errorf("%d of %d schedules were not created, %d of them because they were rejected; first error: %v",
			to-from-t.Ops, to-from, t.Rejected, t.FirstError)
	}
	return t.PerSecond(), err
}

// awaitPending waits until exactly `want` pending events have the due time `due`. It polls only
// every 100 ms, because each count scans those events and so competes with the delivery.
func awaitPending(ctx context.Context, db *client.Client, due time.Time, want int64, deadline time.Time) error {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	var pending int64
	for pause(ctx, 100*time.Millisecond) {
		counts, err := db.Events.Count(ctx, schedulesTopic,
			client.EventFilter{From: due, To: due.Add(time.Millisecond)}, client.CountOptions{})
		if err != nil {
			return fmt.Errorf("counting runs, of which %d of %d were pending: %w", pending, want, err)
		}
		if len(counts) > 0 {
			pending = int64(counts[0].Events)
		}
		if pending == want {
			return nil
		}
	}
	return fmt.Errorf("%d runs are pending instead of %d: %w", pending, want, ctx.Err())
}

// runLog checks that each schedule of the burst delivers exactly one run.
type runLog struct {
	at       time.Time       // the scheduled time of all runs
	missing  map[string]bool // names of the schedules whose run has not arrived
	last     time.Time       // when the last run arrived
	err      error
	complete chan struct{} // closed when all runs have arrived, or at the first error
}

// receive records and acks runs until ctx is done or a run is invalid.
func (l *runLog) receive(ctx context.Context, sub *client.Subscription) {
	complete := sync.OnceFunc(func() { close(l.complete) })
	defer complete()
	for l.err == nil {
		e, err := sub.Next(ctx)
		if err != nil {
			if ctx.Err() == nil {
				l.err = err
			}
			return
		}
		if l.err = l.record(e); l.err == nil {
			l.err = sub.Ack(e)
		}
		if len(l.missing) == 0 {
			complete()
		}
	}
}

func (l *runLog) record(e *client.Event) error {
	var name, run string
	for _, h := range e.Headers {
		switch h.Name {
		case client.HeaderSchedule:
			name = string(h.Value)
		case client.HeaderRun:
			run = string(h.Value)
		}
	}
	switch {
	case run != strconv.FormatInt(l.at.UnixMilli(), 10):
		return fmt.Errorf("schedule %q has a run at %s instead of %d", name, run, l.at.UnixMilli())
	case !l.missing[name]:
		return fmt.Errorf("the run of schedule %q arrived again, as delivery attempt %d", name, e.Attempt)
	case e.ReceivedAt.Before(l.at):
		return fmt.Errorf("the run of schedule %q arrived %v early", name, l.at.Sub(e.ReceivedAt))
	}
	delete(l.missing, name)
	if e.ReceivedAt.After(l.last) {
		l.last = e.ReceivedAt
	}
	return nil
}

// check returns an error unless every run has arrived exactly once. It must not be called before
// receive has returned.
func (l *runLog) check() error {
	if l.err == nil && len(l.missing) > 0 {
		return fmt.Errorf("%d runs did not arrive within %v", len(l.missing), burstTimeout)
	}
	return l.err
}
