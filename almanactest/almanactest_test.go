package almanactest_test

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const day = 24 * time.Hour

func TestMain(m *testing.M) {
	tier.MostlyWaiting()
	leaktest.Main(m)
}

func must[T any](v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// withTopic creates the topic t.
func withTopic(t testing.TB, s *almanactest.Server) (*client.Client, context.Context) {
	ctx := poll.Context(t, 2*time.Minute)
	must(s.Client().Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}))(t)
	return s.Client(), ctx
}

func TestAWeekYieldsSevenRunsOfADailySchedule(t *testing.T) {
	t.Parallel()
	monday := time.Date(2001, 1, 1, 0, 0, 0, 0, time.UTC)
	s := almanactest.StartAt(t, monday)
	c, ctx := withTopic(t, s)
	must(c.Schedules.Put(ctx, "t", "daily", client.ScheduleDefinition{Cron: "0 9 * * *"}))(t)
	s.AdvanceTo(monday.Add(7 * day))
	var runs []int64
	for e, err := range c.Events.List(ctx, "t", client.EventFilter{Due: true}, 0) {
		runs = append(runs, must(e, err)(t).Position.DueMS)
	}
	if len(runs) != 7 || runs[6] != monday.Add(6*day+9*time.Hour).UnixMilli() {
		t.Errorf("the runs are at %v", runs)
	}
	if next := s.Next().Sub(monday.Add(7*day + 9*time.Hour)); next < 0 || next > time.Hour {
		t.Errorf("Next is off by %v", next)
	}
}

func TestAdvanceReturnsAfterGuardsAreDecided(t *testing.T) {
	t.Parallel()
	s := almanactest.StartAt(t, time.Date(2199, 1, 1, 0, 0, 0, 0, time.UTC))
	c, ctx := withTopic(t, s)
	unpaid := client.Guard{Compares: []client.Compare{client.CompareValue([]byte("k"), client.Equal, []byte("unpaid"))}}
	for i := range 20 {
		id := fmt.Sprint(i)
		must(c.KV.Put(ctx, []byte("k"), []byte("unpaid")))(t)
		must(c.Events.Publish(ctx, "t", client.NewEvent{MessageID: id, Due: s.Now().Add(day), OnlyIf: unpaid}))(t)
		s.Next()
		must(c.KV.Put(ctx, []byte("k"), []byte("paid")))(t)
		if e, _, err := c.Events.Get(ctx, "t", client.EventRef{MessageID: id}); e.State != client.EventDue || e.Decided == 0 {
			t.Fatalf("got %+v, %v", e, err)
		}
	}
}

func TestClientsAreUndisturbedByAThousandJumps(t *testing.T) {
	t.Parallel()
	s := almanactest.Start(t)
	c, ctx := withTopic(t, s)
	sub := must(c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"}))(t)
	jumps, published := make(chan int), 0
	var writers sync.WaitGroup
	writers.Go(func() {
		for i := range jumps {
			key, event := fmt.Append(nil, i), client.NewEvent{Delay: time.Hour}
			_, put := c.KV.Put(ctx, key, nil)
			_, publish := c.Events.Publish(ctx, "t", event)
			_, commit := c.Update(ctx, func(tx *client.Tx) error {
				_, err := tx.Get(ctx, key)
				_, _ = tx.Put(key, key), tx.Publish("t", event)
				return err
			})
			if published += 2; put != nil || publish != nil || commit != nil {
				t.Errorf("at jump %d: %v, %v, %v", i, put, publish, commit)
			}
		}
	})
	for i := range 1000 {
		select {
		case jumps <- i:
		default:
		}
		s.Advance(day)
	}
	close(jumps)
	writers.Wait()
	s.Advance(day)
	seen := make(map[client.Position]bool)
	for range published {
		e := must(sub.Next(ctx))(t)
		if seen[e.Position] || e.Attempt != 1 || sub.Ack(e) != nil {
			t.Fatalf("got %+v again", e)
		}
		seen[e.Position] = true
	}
	if n := must(c.Events.Count(ctx, "t", client.EventFilter{All: true}, client.CountOptions{Exact: true}))(t); n[0].Events != uint64(published) {
		t.Errorf("%d events were published, and %d are stored", published, n[0].Events)
	}
	must(0, sub.Close(ctx))(t)
}

func BenchmarkStart(b *testing.B) {
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	for b.Loop() {
		almanactest.Start(b)
	}
	runtime.GC()
	runtime.ReadMemStats(&after)
	b.ReportMetric(float64(after.HeapInuse+after.StackInuse-before.HeapInuse-before.StackInuse)/float64(b.N)/(1<<20), "MiB/node")
}

func BenchmarkAdvanceThroughAYear(b *testing.B) {
	const year, dueTimes = 365 * day, 10_000
	s := almanactest.Start(b)
	c, ctx := withTopic(b, s)
	events := make([]client.NewEvent, dueTimes)
	for i := range events {
		events[i].Delay = year / dueTimes * time.Duration(i+1)
	}
	for b.Loop() {
		must(c.Events.Publish(ctx, "t", events...))(b)
		s.Advance(year)
	}
}
