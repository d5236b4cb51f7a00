package node

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// Go's monotonic clock stops while the machine is suspended, but the node's clock does not.
func TestClockAdvancesDuringSuspend(t *testing.T) {
	asleep, set := time.Duration(0), time.Duration(0)
	awake := clock.NewSystem()
	c := newSuspendAwareClock(awake, func() (clock.Mono, time.Duration) {
		now, ahead := awake.Both()
		return now, ahead + asleep + set
	}, func() time.Duration { return time.Duration(awake.Coarse()) + asleep })
	before := c.Mono()
	asleep = time.Hour
	if lately := c.Coarse(); lately.Sub(before) > time.Minute {
		t.Errorf("without a look, the clock has gone on by %v", lately.Sub(before))
	}
	if now := c.Mono(); now.Sub(before) < time.Hour || now.Sub(before) > time.Hour+time.Minute {
		t.Errorf("the clock has gone on by %v in an hour", now.Sub(before))
	}
	if lately := c.Coarse(); lately.Sub(before) < time.Hour {
		t.Errorf("after a look, the clock has gone on by %v", lately.Sub(before))
	}
	set = -time.Hour // somebody sets the clock
	if now := c.Mono(); now.Sub(before) < time.Hour || now.Sub(before) > time.Hour+time.Minute {
		t.Errorf("the clock has gone on by %v when wall time was set back", now.Sub(before))
	}
	if m := newClock(time.Now, slog.Default()).Mono(); m < clock.Mono(time.Second) || m > clock.Mono(time.Minute) {
		t.Errorf("a new clock begins at %v: 0 means never", time.Duration(m))
	}
}

// Time never goes backward across concurrent readers, even if a thread is preempted between two
// clock readings.
func TestClockNeverGoesBackward(t *testing.T) {
	c := newClock(time.Now, slog.Default())
	var latest atomic.Int64
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for range 20_000 {
				before := latest.Load()
				now := int64(c.Mono())
				if now < before {
					t.Errorf("%v after %v", time.Duration(now), time.Duration(before))
					return
				}
				for before < now && !latest.CompareAndSwap(before, now) {
					before = latest.Load()
				}
			}
		})
	}
	wg.Wait()
}

func BenchmarkClock(b *testing.B) {
	c := newClock(time.Now, slog.Default())
	b.Run("Mono", func(b *testing.B) {
		for b.Loop() {
			c.Mono()
		}
	})
	b.Run("Lately", func(b *testing.B) {
		for b.Loop() {
			c.Coarse()
		}
	})
}
