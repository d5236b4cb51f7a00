package node

import (
	"context"
	"fmt"
	"runtime"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// quietKeysBeside publishes a backlog to one partition, and then one event for each of 100 quiet
// keys. The worker never finishes the busy key's first event, and snoozes events without a key. The
// results are the time until the first quiet event ran, and the longest wait of the others.
func quietKeysBeside(t *testing.T, backlog int, key string) (caughtUp, slowest time.Duration) {
	c, ctx := connect(t, start(t, testOptions(t.TempDir()))), poll.Context(t, 3*time.Minute)
	p := &polled{Client: c, t: t, ctx: ctx}
	p.check(c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}))
	p.check(c.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{
		KeyInFlight: new(uint32(1)),
	}}))
	batch := make([]client.NewEvent, 5000)
	for i := range batch {
		batch[i].OrderingKey = []byte(key)
	}
	for range backlog / len(batch) {
		p.check(c.Events.Publish(ctx, "t", batch...))
	}
	ran := make(chan bool, 100)
	began := time.Now()
	o := client.WorkOptions{Concurrency: 1000, StopTimeout: time.Millisecond}
	p.work(o, func(ctx context.Context, e *client.Event) error {
		switch string(e.OrderingKey) {
		case "":
			return client.Snooze(time.Hour)
		case key:
			<-ctx.Done()
			return ctx.Err()
		}
		ran <- true
		return nil
	})
	for i := range 101 {
		published := time.Now()
		p.check(c.Events.Publish(ctx, "t", client.NewEvent{OrderingKey: fmt.Append(nil, "quiet", i)}))
		select {
		case <-ran:
		case <-ctx.Done():
			t.Fatal("the backlog blocks the other keys")
		}
		if i == 0 {
			caughtUp = time.Since(began)
		} else {
			slowest = max(slowest, time.Since(published))
		}
	}
	if key != "" {
		var waiting client.EventRef
		for e, err := range c.Events.List(ctx, "t", client.EventFilter{Due: true}, 2) {
			p.check(e, err)
			waiting = client.EventRef{Handle: e.Position}
		}
		err := c.Jobs.Retry(ctx, "t", "g", waiting)
		wantReason(t, "a retry of an event that has never run", err, client.ReasonNotFound)
		poll.True(t, "the group names its limit", func() bool {
			d, err := c.Groups.Describe(ctx, "t", "g")
			return err == nil && d.GetPartitions()[0].GetState() == almanacv1.GroupState_GROUP_STATE_KEY_LIMITED
		})
	}
	return caughtUp, slowest
}

// The backlog is larger than the ack window and than the retry list of earlier releases. With
// ALMANAC_FULL=1 it has a million events, and -v prints the figures.
func TestBacklogDoesNotBlockOtherKeys(t *testing.T) {
	backlog := tier.Size(t, 25_000, 1_000_000)
	for name, key := range map[string]string{"behind one key": "busy", "snoozed": ""} {
		t.Run(name, func(t *testing.T) {
			caughtUp, slowest := quietKeysBeside(t, backlog, key)
			var m runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&m)
			t.Logf("%d events: caught up after %v; the slowest quiet event then took %v; the heap has %d MiB",
				backlog, caughtUp, slowest, m.HeapAlloc>>20)
		})
	}
}
