package events_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/mutation"
)

// A client follows a topic through changing nodes, while events are published with little or no
// delay and the topic's leader crashes. Every acknowledged event must arrive exactly once, in the
// order of the due times.
func TestFollowUnderFaults(t *testing.T) {
	for _, wrong := range follow(t, 1) {
		t.Error(wrong)
	}
}

// The injected bug, in which Follow skips events that are still being published, is detected within
// a few seeds.
func TestFollowMutationIsDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	for seed := uint64(1); seed <= 40; seed++ {
		mutation.Set(mutation.FollowsUnsettled)
		wrong := follow(t, seed)
		mutation.Set()
		if strings.Contains(strings.Join(wrong, "\n"), "did not come") {
			t.Logf("found by seed %d: %s", seed, wrong[0])
			return
		}
	}
	t.Error("not found in 40 seeds")
}

// follow returns what went wrong.
func follow(t *testing.T, seed uint64) (wrong []string) {
	inWorld(t, 4, seed, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 5}).Topic
		w.well()
		id, err := w.at(1).events.RangeOf(t.Context(), base.PartitionID{Topic: topic.ID})
		if err != nil {
			t.Fatal(err)
		}
		f := follower{w: w, rand: rand.New(rand.NewPCG(seed, 1)), times: make(map[string]int)}
		f.look(t.Context()) // from the present on
		var work sync.WaitGroup
		leader := w.leader(id)
		published, over := make([][]string, 4), time.Now().Add(3*time.Second)
		for i := range published {
			random := rand.New(rand.NewPCG(seed, uint64(2+i)))
			work.Go(func() {
				ctx, cancel := context.WithDeadline(t.Context(), over.Add(5*time.Second))
				defer cancel()
				for n := 0; time.Now().Before(over); n++ {
					e := timeline.NewEvent{
						MessageID: fmt.Sprint(i, "/", n), DelayMS: random.Int64N(2) * random.Int64N(30),
					}
					if m := w.at(base.NodeID(1 + i)); m != nil &&
						failed(m.events.Publish(ctx, events.Batch{Topic: "t", Events: []timeline.NewEvent{e}})) == nil {
						published[i] = append(published[i], e.MessageID)
					}
					<-time.After(time.Duration(random.Int64N(int64(60 * time.Millisecond))))
				}
			})
		}
		work.Go(func() {
			<-time.After(500 * time.Millisecond)
			w.nodes[leader-1].kill()
			<-time.After(time.Second)
			w.nodes[leader-1].start()
		})
		for time.Now().Before(over) {
			f.look(t.Context())
		}
		work.Wait()
		w.well()
		for end := time.Now().Add(time.Second).UnixMilli(); f.from.Place.DueMS < end; { // then all is due
			f.look(t.Context())
		}
		wrong = f.wrong
		for _, ids := range published {
			for _, id := range ids {
				if n := f.times[id]; n != 1 {
					wrong = append(wrong, fmt.Sprintf("event %s did not come once, but %d times", id, n))
				}
			}
		}
		if len(f.times) < 100 {
			wrong = append(wrong, fmt.Sprintf("only %d events were published", len(f.times)))
		}
	})
	return wrong
}

// follower is a client that follows a topic.
type follower struct {
	w     *world
	rand  *rand.Rand
	from  events.Mark
	last  int64 // due time of the last event
	times map[string]int
	wrong []string
}

var errBroken = errors.New("the client breaks off")

// look asks some node for what has fallen due since the last time. Now and then the client breaks
// off amid a page.
func (f *follower) look(ctx context.Context) {
	if m := f.w.at(base.NodeID(1 + f.rand.IntN(4))); m != nil {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		next, err := m.events.Follow(ctx, "t", f.from, events.Replay{},
			func(found []timeline.Listed, next events.Mark) error {
				if n := len(found); n > 0 && f.rand.IntN(4) == 0 {
					n = f.rand.IntN(n)
					next.Place = found[n].Place()
					f.take(found[:n], next)
					return errBroken
				}
				f.take(found, next)
				return nil
			})
		if err == nil {
			f.from = next
		}
	}
	<-time.After(time.Duration(f.rand.Int64N(int64(50 * time.Millisecond))))
}

func (f *follower) take(found []timeline.Listed, next events.Mark) {
	for i := range found {
		e := &found[i]
		f.times[e.MessageID]++
		if e.Position.DueMS < f.last {
			f.wrong = append(f.wrong, fmt.Sprintf("event %s is due %d ms before the last one",
				e.MessageID, f.last-e.Position.DueMS))
		}
		f.last = e.Position.DueMS
	}
	f.from = next
}
