package node

import (
	"context"
	"fmt"
	"runtime"
	"runtime/metrics"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// BenchmarkCountDeadJobsByError counts 1,000,000 dead jobs of 256 bytes. It also reports the growth
// of the live heap, and the longest time from a publish to its delivery to another group.
func BenchmarkCountDeadJobsByError(b *testing.B) {
	const jobs = 1_000_000
	ctx, check := b.Context(), fatalOnError(b)
	c := startWithAnsweredJobs(b, jobs, func(i int, member *client.Subscription, e *client.Event) error {
		text := fmt.Sprintf("service %c: order-%d timed out after %d ms", 'a'+i%10, i, i%977)
		return member.Nack(client.NackOptions{GiveUp: true, Error: text}, e)
	})
	other, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "other", Start: client.Latest})
	check(other, err)

	runtime.GC()
	before := liveHeapBytes()
	peak, slowest := before, time.Duration(0)
	counting, finish := context.WithCancel(ctx)
	defer finish()
	var probe errgroup.Group
	probe.Go(func() error {
		for counting.Err() == nil {
			began := time.Now()
			if err := deliverOne(ctx, c, other); err != nil {
				return err
			}
			slowest = max(slowest, time.Since(began))
			peak = max(peak, liveHeapBytes())
		}
		return other.Close(ctx)
	})
	request := &almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: inStates(jobDead), ByError: true}
	for b.Loop() {
		if r, err := c.Jobs.Count(ctx, request); err != nil || r.Count != jobs || len(r.Errors) != 10 {
			b.Fatalf("counted %v, %v", r, err)
		}
	}
	finish()
	check(nil, probe.Wait())
	b.ReportMetric(float64(peak-before)/(1<<20), "heap-growth-MiB")
	b.ReportMetric(float64(slowest.Milliseconds()), "max-delivery-ms")
}

// BenchmarkRetentionBetweenSnoozedJobs measures how long a node takes to delete 1,000,000 finished
// jobs that alternate with as many snoozed ones. Run it with -benchtime 1x.
func BenchmarkRetentionBetweenSnoozedJobs(b *testing.B) {
	const snoozed = 1_000_000
	ctx, check := b.Context(), fatalOnError(b)
	c := startWithAnsweredJobs(b, 2*snoozed, func(i int, member *client.Subscription, e *client.Event) error {
		if i%2 == 0 {
			return member.Nack(client.NackOptions{Snooze: true, Delay: 30 * 24 * time.Hour}, e)
		}
		return member.Ack(e)
	})
	hasEvents := func() bool {
		for e, err := range c.Events.List(ctx, "t", client.EventFilter{All: true}, 1) {
			check(e, err)
			return true
		}
		return false
	}
	if !hasEvents() {
		b.Fatal("the topic is empty before it has a retention period")
	}
	for b.Loop() {
		check(c.Events.AlterTopic(ctx, &almanacv1.AlterTopicRequest{Name: "t", RetentionMs: new(int64(1000))}))
		for tick := time.Tick(time.Second); hasEvents(); {
			<-tick
		}
	}
	r, err := c.Jobs.Count(ctx, &almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: inStates(jobSnoozed)})
	if err != nil || r.Count != snoozed {
		b.Fatalf("counted %v, %v", r, err)
	}
}

// startWithAnsweredJobs starts a node whose group "g" of the topic "t" has answered jobs of 256
// bytes.
func startWithAnsweredJobs(
	b *testing.B, jobs int, answer func(int, *client.Subscription, *client.Event) error,
) *client.Client {
	const batch = 2000
	ctx, check := b.Context(), fatalOnError(b)
	options := testOptions(b.TempDir())
	options.Memory = 1 << 30
	n, err := Start(options)
	check(n, err)
	b.Cleanup(func() { stop(n) })
	c, err := client.Open(ctx, client.Options{Endpoints: []string{n.Address()}})
	check(c, err)
	b.Cleanup(func() { c.Close() })
	check(c.Events.CreateTopic(ctx, "t", client.TopicOptions{}))
	member, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	check(member, err)
	for i := range jobs {
		if i%batch == 0 {
			check(c.Events.Publish(ctx, "t", slices.Repeat([]client.NewEvent{{Payload: make([]byte, 256)}}, batch)...))
		}
		e, err := member.Next(ctx)
		check(e, err)
		check(nil, answer(i, member, e))
	}
	check(nil, member.Close(ctx))
	return c
}

func fatalOnError(b *testing.B) func(any, error) {
	return func(_ any, err error) {
		if err != nil {
			b.Helper()
			b.Fatal(err)
		}
	}
}

func deliverOne(ctx context.Context, c *client.Client, member *client.Subscription) error {
	if _, err := c.Events.Publish(ctx, "t", client.NewEvent{}); err != nil {
		return err
	}
	e, err := member.Next(ctx)
	if err != nil {
		return err
	}
	return member.Ack(e)
}

func liveHeapBytes() uint64 {
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}
