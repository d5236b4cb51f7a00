package events_test

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// slowLog is a log store's engine whose syncs take the world's syncDelay.
type slowLog struct {
	engine.KV
	world *world
}

func (l slowLog) NewBatch(indexed bool) engine.Batch {
	return slowBatch{l.KV.NewBatch(indexed), l.world}
}

type slowBatch struct {
	engine.Batch
	world *world
}

func (b slowBatch) Commit(sync bool) error {
	if d := b.world.syncDelay.Load(); sync && d > 0 {
		<-time.After(time.Duration(d))
	}
	return b.Batch.Commit(sync)
}

// Several advances of a range's clock can wait for the same sync. Events are therefore late by
// about one and a half syncs, not by three.
func TestE2SlowSyncsDelayEventsOnce(t *testing.T) {
	const syncDelay = 400 * time.Millisecond
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		sub, err := m.events.Subscribe(t.Context(), "t", "g", earliest, anyone)
		if err != nil {
			t.Fatal(err)
		}
		defer sub.Close()
		first, batch := time.Now().Add(time.Second).UnixMilli(), make([]timeline.NewEvent, 2000)
		for i := range batch {
			batch[i].DueMS = first + int64(i)
		}
		if _, err := m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch}); err != nil {
			t.Fatal(err)
		}
		w.syncDelay.Store(int64(syncDelay))
		defer w.syncDelay.Store(0)
		sub.Grant(5000)
		ctx := poll.Context(t, 10*time.Second)
		var late []time.Duration
		for len(late) < len(batch) {
			deliveries, err := sub.Next(ctx)
			if err != nil {
				t.Fatal(err)
			}
			for _, d := range deliveries {
				late = append(late, time.Since(time.UnixMilli(d.Event.Position.DueMS)))
			}
		}
		slices.Sort(late)
		if earliest, median := late[0], late[len(late)/2]; earliest < 0 || median < syncDelay/2 ||
			median > 2*syncDelay {
			t.Errorf("with syncs of %v, events are late by at least %v, and by %v in the median",
				syncDelay, earliest, median)
		}
	})
}
