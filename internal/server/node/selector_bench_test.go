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
	const jobs, batch = 1_000_000, 2000
	check := func(_ any, err error) {
		if err != nil {
			b.Fatal(err)
		}
	}
	ctx, options := b.Context(), testOptions(b.TempDir())
	options.Memory = 1 << 30
	n, err := Start(options)
	check(n, err)
	defer stop(n)
	c, err := client.Open(ctx, client.Options{Endpoints: []string{n.Address()}})
	check(c, err)
	defer c.Close()
	check(c.Events.CreateTopic(ctx, "t", client.TopicOptions{}))
	member, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	check(member, err)
	for i := range jobs {
		if i%batch == 0 {
			check(c.Events.Publish(ctx, "t", slices.Repeat([]client.NewEvent{{Payload: make([]byte, 256)}}, batch)...))
		}
		e, err := member.Next(ctx)
		check(e, err)
		text := fmt.Sprintf("service %c: order-%d timed out after %d ms", 'a'+i%10, i, i%977)
		check(nil, member.Nack(client.NackOptions{GiveUp: true, Error: text}, e))
	}
	check(nil, member.Close(ctx))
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
