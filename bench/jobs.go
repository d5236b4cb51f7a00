package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	jobGroup = "workers"
	// longJobs is the number of jobs that run at once in the workload long-jobs.
	longJobs = 10_000
	// drainedJobs is the size of the backlogs whose throughput the workload flow compares.
	drainedJobs = 100_000
)

func (p *plan) jobs() {
	ph := phase{name: "long jobs"}
	long := ph.add(longJobsMeasure())
	title := thousands(longJobs) + " long jobs at once: "
	p.row("long-jobs", title+"time until all run", seconds, long.as("start"), ref{}, noTarget)
	p.row("long-jobs", title+"CPU of all nodes, in cores", share, long.as("cores"), ref{}, noTarget)
	p.row("long-jobs", title+"extra runs after kill -9 of a leader", count, long.as("extra"), ref{}, atMost(0))
	crash := ph.add(deliveryOutageMeasure())
	p.row("delivery-outage", "kill -9 of a partition's leader: longest gap between deliveries, median", seconds,
		crash.as("gap"), ref{}, noTarget)
	p.phases = append(p.phases, ph)

	ph = phase{name: "flow control"}
	for _, partitions := range []int{1, 64} {
		for _, length := range []time.Duration{20 * time.Millisecond, 200 * time.Millisecond} {
			m := ph.add(slotsMeasure(partitions, length))
			p.row("flow", m.name+": share of the limit in use", share, m.as("used"), ref{}, atLeast(0.9))
		}
	}
	far := uint32(1_000_000)
	free := ph.add(drainMeasure("no limits", &almanacv1.GroupPolicy{}))
	for _, m := range []measure{
		drainMeasure("--max-in-flight and --rate-events",
			&almanacv1.GroupPolicy{MaxInFlight: &far, RateEvents: new(float64(far))}),
		drainMeasure("--key-in-flight 1", &almanacv1.GroupPolicy{KeyInFlight: new(uint32(1))}),
	} {
		p.row("flow", thousands(drainedJobs)+" keys with one job each, not reaching "+m.name, perSecond,
			ph.add(m).as("rate"), free.as("rate"), ratioAtLeast(0.8))
	}
	p.phases = append(p.phases, ph)
}

// jobQueue is a topic with one group, and the workers of that group.
type jobQueue struct {
	*client.Client
	topic   string
	ctx     context.Context // ends when a worker fails
	workers *errgroup.Group
	stop    func()
}

// jobQueue creates a topic with a backlog, in which each event has its own ordering key.
func (c *cluster) jobQueue(
	ctx context.Context, partitions, backlog int, policy *almanacv1.GroupPolicy,
) (*jobQueue, error) {
	topic := "jobs-" + strconv.FormatInt(time.Now().UnixNano(), 36)
	events, done, err := c.topic(ctx, topic, client.TopicOptions{Partitions: uint32(partitions)})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	q := &jobQueue{Client: events.Subscriber, topic: topic}
	q.workers, q.ctx = errgroup.WithContext(ctx)
	q.stop = func() {
		cancel()
		_ = q.workers.Wait()
		done()
	}
	_, err = q.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: jobGroup, Policy: policy})
	list := make([]client.NewEvent, backlog)
	for i := range list {
		list[i] = client.NewEvent{OrderingKey: strconv.AppendInt(nil, int64(i), 10), Payload: events.Payloads.Value(0)}
	}
	for batch := range slices.Chunk(list, 1000) {
		if err == nil {
			_, err = q.Events.Publish(ctx, topic, batch...)
		}
	}
	if err != nil {
		q.stop()
		return nil, err
	}
	return q, nil
}

// work starts four workers, which together run up to `concurrency` jobs at a time.
func (q *jobQueue) work(concurrency int, job func(context.Context, *client.Event)) {
	o := client.WorkOptions{
		SubscribeOptions: client.SubscribeOptions{Topic: q.topic, Group: jobGroup},
		Concurrency:      concurrency / 4, StopTimeout: time.Millisecond,
	}
	for range 4 {
		q.workers.Go(func() error {
			return q.Events.Work(q.ctx, o, func(ctx context.Context, e *client.Event) error {
				job(ctx, e)
				return ctx.Err()
			})
		})
	}
}

// await waits until a counter has reached a number.
func (q *jobQueue) await(counter *atomic.Int64, n int64) error {
	for counter.Load() < n {
		if !pause(q.ctx, time.Millisecond) {
			return fmt.Errorf("the jobs make no progress: %w", context.Cause(q.ctx))
		}
	}
	return nil
}

// crashLeader kills the leader of the topic's first range while the probes run, and restarts it.
func (q *jobQueue) crashLeader(c *cluster, probes ...*probe) error {
	address, err := workload.TopicLeader(q.ctx, q.Client, q.topic)
	if err != nil {
		return err
	}
	node, err := c.at(address)
	if err != nil {
		return err
	}
	if err := errors.Join(injectFault(q.ctx, probes, node.Kill), node.Start()); err != nil {
		return err
	}
	return c.await(q.ctx)
}

// longJobsMeasure runs jobs that never end, and extend their deadlines of 15 s every 5 s.
func longJobsMeasure() measure {
	const deadline = 15 * time.Second
	run := func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
		q, err := c.jobQueue(ctx, 8, longJobs, &almanacv1.GroupPolicy{AckDeadlineMs: new(deadline.Milliseconds())})
		if err != nil {
			return nil, err
		}
		defer q.stop()
		var started atomic.Int64
		began := time.Now()
		q.work(2*longJobs, func(ctx context.Context, _ *client.Event) { // spare capacity lets a duplicate run
			started.Add(1)
			<-ctx.Done()
		})
		if err := q.await(&started, longJobs); err != nil {
			return nil, err
		}
		f := figures{"start": time.Since(began).Seconds()}
		before, err1 := c.cpu()
		pause(ctx, deadline)
		after, err2 := c.cpu()
		err = errors.Join(err1, err2, q.crashLeader(c))
		pause(ctx, deadline)
		f["cores"], f["extra"] = float64(after-before)/float64(deadline), float64(started.Load()-longJobs)
		return f, errors.Join(err, context.Cause(q.ctx))
	}
	return measure{system: almanac, name: "long jobs", run: run}
}

// deliveryOutageMeasure measures how long a subscriber gets no event after its leader has crashed.
func deliveryOutageMeasure() measure {
	run := func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		q, err := c.jobQueue(ctx, 1, 0, nil)
		if err != nil {
			return nil, err
		}
		defer q.stop()
		delivery := &probe{what: "a delivery"}
		delivered := make(chan struct{}, 1)
		delivery.send = append(delivery.send, func(ctx context.Context) error {
			if _, err := q.Events.Publish(ctx, q.topic, client.NewEvent{}); err != nil {
				return err
			}
			select {
			case <-delivered:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
		q.work(4, func(context.Context, *client.Event) {
			select {
			case delivered <- struct{}{}:
			default:
			}
		})
		var gaps sample
		for len(gaps) < b.kills && pause(ctx, b.settle) {
			if err := q.crashLeader(c, delivery); err != nil {
				return nil, err
			}
			gaps = append(gaps, delivery.longest().Seconds())
		}
		return figures{"gap": gaps.median()}, ctx.Err()
	}
	return measure{system: almanac, name: "delivery outage", run: run}
}

// slotsMeasure measures how much of a limit of 20 events in flight the jobs of a backlog use.
func slotsMeasure(partitions int, length time.Duration) measure {
	const slots = 20
	run := func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		backlog := slots * int(2*(b.duration+b.warmup)/length+10)
		q, err := c.jobQueue(ctx, partitions, backlog, &almanacv1.GroupPolicy{MaxInFlight: new(uint32(slots))})
		if err != nil {
			return nil, err
		}
		defer q.stop()
		var busy atomic.Int64 // the total time of all finished jobs
		q.work(2*slots, func(ctx context.Context, _ *client.Event) {
			began := time.Now()
			pause(ctx, length)
			busy.Add(int64(time.Since(began)))
		})
		if err := q.await(&busy, 1); err != nil {
			return nil, err
		}
		pause(ctx, b.warmup)
		before, began := busy.Load(), time.Now()
		pause(ctx, b.duration)
		return figures{"used": float64(busy.Load()-before) / float64(time.Since(began)) / slots}, context.Cause(q.ctx)
	}
	name := fmt.Sprintf("--max-in-flight %d, jobs of %v, partitions: %d", slots, length, partitions)
	return measure{system: almanac, name: name, run: run}
}

// drainMeasure measures how fast a group with the given policy runs a backlog of empty jobs.
func drainMeasure(name string, policy *almanacv1.GroupPolicy) measure {
	run := func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
		q, err := c.jobQueue(ctx, 8, drainedJobs, policy)
		if err != nil {
			return nil, err
		}
		defer q.stop()
		var started atomic.Int64
		q.work(2000, func(context.Context, *client.Event) { started.Add(1) })
		if err := q.await(&started, 1); err != nil {
			return nil, err
		}
		began := time.Now()
		err = q.await(&started, drainedJobs)
		return figures{"rate": drainedJobs / time.Since(began).Seconds()}, err
	}
	return measure{system: almanac, name: name, run: run}
}
