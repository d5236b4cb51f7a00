package node

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// newClock returns the node's clock.
func newClock() *suspendAwareClock {
	c := clock.NewSystem()
	boot := sinceBoot()
	if boot == nil {
		boot = func() time.Duration { return time.Duration(c.Coarse()) }
	}
	return newSuspendAwareClock(c, c.Both, boot)
}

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
// Go's monotonic clock stops during a suspend, so a leader that resumes would trust a lease that
// has already expired for the other nodes.
//
// Only the kernel knows how long the machine was suspended, and querying it is twenty times slower
// than reading Go's clocks. However, wall time also keeps running during a suspend. So Mono queries
// the kernel only every 10 ms, and immediately when wall time and Go's monotonic time have
// diverged.
type suspendAwareClock struct {
	*clock.System
	// both returns Go's monotonic time and how far wall time is ahead of it. Outside tests, it is
	// System.Both.
	both  func() (now clock.Mono, ahead time.Duration)
	boot  func() time.Duration // reads the kernel's clock, which includes suspends
	start time.Duration        // the value of boot at monotonic time 0
	last  atomic.Pointer[clockSample]
}

// clockSample holds the clock readings from the most recent query of the kernel.
type clockSample struct {
	at    clock.Mono    // Go's monotonic time
	ahead time.Duration // how far wall time was ahead of at
	slept time.Duration // total time suspended since the clock was created
}

const (
	resampleInterval = 10 * time.Millisecond
	// maxDivergence is how far wall time may move relative to monotonic time before Mono queries
	// the kernel. It is far below the safety margin of leases.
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
		l = c.resample(ahead, l.slept)
		now = l.at
	}
	return now.Add(l.slept)
}

// resample queries the kernel for the total time that the machine has been suspended. If there was
// no suspend since the last sample, the result stays exactly the same.
func (c *suspendAwareClock) resample(ahead, slept time.Duration) *clockSample {
	// Read Go's clocks before the kernel's, so that the next call detects a suspend between the
	// two.
	_, aheadNow := c.both()
	// Use the larger of two readings, because the thread may have been preempted between reading
	// wall time and monotonic time.
	l := &clockSample{ahead: max(ahead, aheadNow), slept: slept}
	for {
		l.at = c.System.Coarse()
		kernel := clock.Mono(c.boot() - c.start)
		lower, upper := kernel.Sub(c.System.Coarse()), kernel.Sub(l.at)
		if lower <= slept && slept <= upper {
			break
		}
		if upper-lower < suspendPrecision { // otherwise the thread was preempted; measure again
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
