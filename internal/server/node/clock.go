package node

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// nodeClock is the node's clock. Its wall time ignores large jumps of the machine's clock.
type nodeClock struct {
	*suspendAwareClock
	guard *jumpGuard
	// offsetMS is added to wall time. It is 0, except on a development node.
	offsetMS atomic.Int64
}

// newClock returns the node's clock. `machine` reads the machine's wall clock.
func newClock(machine func() time.Time, logger *slog.Logger) *nodeClock {
	c := clock.NewSystem()
	boot := sinceBoot()
	if boot == nil {
		boot = func() time.Duration { return time.Duration(c.Coarse()) }
	}
	mono := newSuspendAwareClock(c, c.Both, boot)
	return &nodeClock{suspendAwareClock: mono, guard: newJumpGuard(machine, mono.Mono, logger)}
}

// WallMS implements clock.Clock.
func (c *nodeClock) WallMS() int64 { return c.guard.now().UnixMilli() + c.offsetMS.Load() }

func (c *nodeClock) wall() time.Time {
	return c.guard.now().Add(time.Duration(c.offsetMS.Load()) * time.Millisecond)
}

// setWall sets the wall time that the clock reports.
func (c *nodeClock) setWall(ms int64) { c.offsetMS.Store(ms - c.guard.now().UnixMilli()) }

// acceptClusterTime lets the machine's clock jump to the cluster's time.
func (c *nodeClock) acceptClusterTime(ms int64) { c.guard.accept(ms - c.offsetMS.Load()) }

// every calls f immediately and then once per interval, until ctx is done.
func every(ctx context.Context, interval time.Duration, f func()) {
	t := time.NewTicker(interval)
	defer t.Stop()
	for ctx.Err() == nil {
		f()
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// suspendAwareClock is a clock whose monotonic time keeps running while the machine is suspended.
// Go's monotonic clock stops during a suspend. With that clock, a resumed leader would trust a
// lease that the other nodes already consider expired.
//
// Only the kernel knows how long the machine was suspended, and querying the kernel is twenty times
// slower than reading Go's clocks. The method Mono therefore normally queries the kernel only every
// 10 ms. It also queries immediately if wall time jumps relative to Go's monotonic time, as happens
// after a suspend.
type suspendAwareClock struct {
	*clock.System
	// `both` reads Go's two clocks. It returns the monotonic time, and the wall time minus the
	// monotonic time. It is always System.Both, except in tests.
	both  func() (now clock.Mono, ahead time.Duration)
	boot  func() time.Duration // reads the kernel's clock, which includes suspends
	start time.Duration        // the kernel clock's reading when Go's monotonic time was 0
	last  atomic.Pointer[clockSample]
	mu    sync.Mutex // serializes resample, so that the suspended time never decreases
}

// clockSample holds the clock readings from the most recent query of the kernel.
type clockSample struct {
	at    clock.Mono    // Go's monotonic time
	ahead time.Duration // wall time minus Go's monotonic time
	slept time.Duration // total time suspended since the clock was created
}

const (
	resampleInterval = 10 * time.Millisecond
	// maxDivergence is the largest tolerated drift between wall time and Go's monotonic time. A
	// larger drift makes the method Mono ask the kernel whether the machine was suspended. The
	// value is far below the safety margin of leases.
	maxDivergence = time.Millisecond
	// suspendPrecision is the precision with which the suspended time is measured.
	suspendPrecision = 100 * time.Microsecond
)

func newSuspendAwareClock(
	s *clock.System, both func() (clock.Mono, time.Duration), boot func() time.Duration,
) *suspendAwareClock {
	c := &suspendAwareClock{System: s, both: both, boot: boot, start: boot() - time.Duration(s.Coarse())}
	c.last.Store(&clockSample{})
	return c
}

// Mono implements clock.Clock.
func (c *suspendAwareClock) Mono() clock.Mono {
	now, ahead := c.both()
	l := c.last.Load()
	if now.Sub(l.at) > resampleInterval || (ahead-l.ahead).Abs() > maxDivergence {
		l = c.resample(ahead)
		now = l.at
	}
	return now.Add(l.slept)
}

// resample queries the kernel for the total time that the machine has been suspended. If there has
// been no new suspend, it keeps the previous total, so that measurement noise does not move the
// clock.
func (c *suspendAwareClock) resample(ahead time.Duration) *clockSample {
	c.mu.Lock()
	defer c.mu.Unlock()
	slept := c.last.Load().slept
	// Read Go's clocks before the kernel's clock. If the machine is suspended between the two
	// readings, the next call of Mono then detects the suspend.
	_, aheadNow := c.both()
	// There are now two measurements of wall time minus monotonic time. Use the larger one. A
	// measurement comes out too small if the thread is preempted between reading the two clocks.
	l := &clockSample{ahead: max(ahead, aheadNow), slept: slept}
	for {
		l.at = c.System.Coarse()
		kernel := clock.Mono(c.boot() - c.start)
		lower, upper := kernel.Sub(c.System.Coarse()), kernel.Sub(l.at)
		if lower <= slept {
			break
		}
		// The two bounds are far apart if the thread was preempted during the measurement. In that
		// case, measure again.
		if upper-lower < suspendPrecision {
			l.slept = upper
			break
		}
	}
	c.Compare(l.ahead, l.at.Add(l.slept))
	c.last.Store(l)
	return l
}

// Coarse implements clock.Clock.
func (c *suspendAwareClock) Coarse() clock.Mono { return c.System.Coarse().Add(c.last.Load().slept) }
