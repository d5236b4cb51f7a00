package node

import (
	"flag"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/faultfs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

var slowSync = flag.Duration("slow-sync", 400*time.Millisecond, "how long each sync takes while events fall due")

// Several advances of a range's clock may wait for the same sync. So events are late by about one and a half syncs at most, not by
// three.
func TestE2SlowSyncsDelayEventsOnce(t *testing.T) {
	var takes atomic.Int64
	o := testOptions(t.TempDir())
	o.Tick = 100 * time.Millisecond // the oracle's bound is ten ticks ahead, and must outlast a sync
	o.Storage = func(store string, e *engine.Options) {
		if store == "log" {
			e.FS = faultfs.Wrap(vfs.Default, func(op errorfs.Op) error {
				if d := takes.Load(); d > 0 && slices.Contains(syncs, op.Kind) {
					<-time.After(time.Duration(d))
				}
				return nil
			})
		}
	}
	c := connect(t, start(t, o))
	t.Cleanup(func() { takes.Store(0) })
	ctx := poll.Context(t, time.Minute)
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g", Prefetch: 5000})
	if err != nil {
		t.Fatal(err)
	}
	// Other programs may hold the processor, so the events may be late a few times. If they waited for three syncs, they always would be.
	for tries := 1; ; tries++ {
		first, events := time.Now().Add(time.Second), make([]client.NewEvent, 2000)
		for i := range events {
			events[i].Due = first.Add(time.Duration(i) * time.Millisecond)
		}
		if _, err := c.Events.Publish(ctx, "t", events...); err != nil {
			t.Fatal(err)
		}
		takes.Store(int64(*slowSync))
		var late []time.Duration
		for len(late) < len(events) {
			batch, err := s.NextBatch(ctx, 1000)
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range batch {
				late = append(late, e.Lateness())
			}
			if err := s.Ack(batch...); err != nil {
				t.Fatal(err)
			}
		}
		takes.Store(0)
		slices.Sort(late)
		median := late[len(late)/2]
		t.Logf("while syncs take %v, events are late by %v to %v, and half of them by less than %v", *slowSync, late[0], late[len(late)-1], median)
		if late[0] < 0 {
			t.Fatal("events came early")
		}
		if median <= 2**slowSync {
			return
		}
		if tries == 5 {
			t.Fatal("events are late by more than two syncs")
		}
	}
}
