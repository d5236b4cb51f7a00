package events_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestJobDoesNotFailWhileTheDiskIsStalled(t *testing.T) {
	holdJobThroughStall(t, time.Minute, func(ctx context.Context, _ *member) { <-ctx.Done() })
}

// The fsyncs outlast the oracle's longest window. The node stops watching its disk, so that only a
// write reveals that the oracle is too slow.
func TestJobDoesNotFailWhileWritesGetNoTimestamps(t *testing.T) {
	holdJobThroughStall(t, 6*time.Second, func(ctx context.Context, m *member) {
		m.node.world.supervised.Store(false)
		for ctx.Err() == nil {
			_, _ = m.events.Publish(ctx, events.Batch{Topic: "t", Events: make([]timeline.NewEvent, 1)})
		}
	})
}

// holdJobThroughStall slows the disk for two ack deadlines, and then gives a job back.
func holdJobThroughStall(t *testing.T, fsync time.Duration, meanwhile func(context.Context, *member)) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		w.supervised.Store(true)
		w.nodes[0].kill()
		w.nodes[0].start()
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		ports, stopServing := w.serveClients()
		defer stopServing()
		c := new(link).connect(t, ports, 1)
		defer c.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		sub, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g", Prefetch: 1})
		must(err)
		defer sub.Close(ctx)
		w.at(1).publishAll(t, timeline.NewEvent{})
		e, err := sub.Next(ctx)
		must(err)

		w.syncDelay.Store(int64(fsync))
		<-time.After(10 * time.Second)
		stall, stop := context.WithTimeout(ctx, 49*time.Second)
		defer stop()
		meanwhile(stall, w.at(1))
		w.syncDelay.Store(0)
		<-time.After(3 * time.Second)
		must(sub.Nack(client.NackOptions{Snooze: true}, e))
		if e, err = sub.Next(ctx); err != nil || e.Attempt != 2 || e.Failures != 0 {
			t.Errorf("the member receives %+v, %v", e, err)
		}
	})
}
