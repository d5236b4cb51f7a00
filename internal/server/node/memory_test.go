package node

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// With a small live heap, garbage may grow to the headroom, but to at most eight times the live
// heap. With a large one, it may grow to the size of the live heap.
func TestGCPercentDependsOnLiveHeap(t *testing.T) {
	const mib = 1 << 20
	for _, test := range []struct{ live, room, percent int }{
		{0, 16, 800}, {1, 16, 800}, {4, 16, 400}, {9, 16, 100}, {16, 16, 100}, {500, 16, 100},
	} {
		if got := gcPercent(uint64(test.live*mib), uint64(test.room*mib)); got != test.percent {
			t.Errorf("with %d MiB live and room for %d: %d %%, want %d %%", test.live, test.room, got, test.percent)
		}
	}
}

// Only a small budget spends a tenth on garbage.
func TestGarbageHeadroomGrowsSlowlyWithBudget(t *testing.T) {
	for budget, want := range map[int64]uint64{320: 32, 1024: 64, 2048: 64, 8192: 256} {
		if got := divideBudget(budget<<20).garbageHeadroom() >> 20; got != want {
			t.Errorf("a budget of %d MiB allows %d MiB of garbage, want %d MiB", budget, got, want)
		}
	}
}

// The filter of message IDs is on the Go heap, although its memory comes from the block cache.
func TestGoLimitIncludesIDFilter(t *testing.T) {
	s := stores{memory: divideBudget(256 << 20)}
	want := s.memory.goLimit()
	if pebbleengine.OffHeap {
		want += 1 << 20
	}
	if s.options("state").Listener.IDFilterResized(1 << 20); s.memory.goLimit() != want {
		t.Errorf("the limit is %d, want %d", s.memory.goLimit(), want)
	}
}

// Invariant 10: a small node runs two scans at a time, of keys or of events. Others wait for them.
// Reads of one key do not.
func TestScansWaitForEachOther(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	c := connect(t, n)
	put(t, c, "k", "v")
	if _, err := c.Events.CreateTopic(poll.Context(t, 20*time.Second), "t",
		client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	scans := map[string]func(context.Context) error{
		"keys": func(ctx context.Context) error {
			_, err := c.KV.Range(ctx, client.Prefix([]byte("k")), client.RangeOptions{CountOnly: true})
			return err
		},
		"events": func(ctx context.Context) error {
			for _, err := range c.Events.List(ctx, "t", client.EventFilter{}, 0) {
				return err
			}
			return nil
		},
	}
	var ends []func()
	for range 2 {
		end, err := memberOf(n).store.BeginScan(t.Context(), base.DefaultRange, time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		ends = append(ends, end)
	}
	defer ends[0]()
	wantValue(t, c, "k", "v")
	for what, scan := range scans {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		if scan(ctx) == nil {
			t.Errorf("a third scan ran, of %s", what)
		}
		cancel()
	}
	time.AfterFunc(100*time.Millisecond, ends[1])
	for what, scan := range scans {
		if err := scan(poll.Context(t, 20*time.Second)); err != nil {
			t.Errorf("%s, once another scan has ended: %v", what, err)
		}
	}
}

// A node that has no memory for another stream executes none of the requests on it, so the client
// must get a busy error and not an unknown outcome.
func TestStreamBeyondMemoryBudgetIsRejectedAsBusy(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	put(t, connect(t, n), "k", "v")
	n.memory.streams.Hold(int(n.memory.streams.Limit()))
	c, err := client.Open(t.Context(), client.Options{Endpoints: []string{n.Address()}, RetryFor: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for range 20 {
		_, err = c.KV.Put(poll.Context(t, 20*time.Second), []byte("k"), nil)
		wantReason(t, "put", err, client.ReasonBusy)
		_, err = c.KV.Get(poll.Context(t, 20*time.Second), []byte("k"))
		wantReason(t, "get", err, client.ReasonBusy)
	}
}
