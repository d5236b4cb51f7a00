package node

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// newClock returns the machine's clock.
func newClock() *suspendAwareClock {
	c := clock.NewSystem()
	boot := sinceBoot()
	if boot == nil {
		boot = func() time.Duration { return time.Duration(c.Coarse()) }
	}
	return newSuspendAwareClock(c, c.Both, boot)
}

// every calls f at once and then once in each interval, until ctx ends.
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

// suspendAwareClock is a clock whose monotonic time goes on while the machine sleeps. Go's own clock stands
// still then, so a leader that wakes would trust a lease that has ended for the other nodes. Only
// the kernel knows how long it slept, and to ask it takes twenty times as long as to ask Go's
// clocks. But wall time goes on, too. So Mono asks the kernel each 10 ms, and at once if wall time
// and Go's monotonic time have moved apart.
type suspendAwareClock struct {
	*clock.System
	both  func() (now clock.Mono, ahead time.Duration) // System's
	boot  func() time.Duration                         // the kernel's, which goes on in sleep
	start time.Duration                                // of boot
	last  atomic.Pointer[clockSample]
}

// clockSample is what the clocks said when the kernel was last asked.
type clockSample struct {
	at    clock.Mono    // Go's monotonic time
	ahead time.Duration // how far wall time was ahead of that
	slept time.Duration // since the start
}

const (
	resampleInterval = 10 * time.Millisecond
	maxDivergence    = time.Millisecond       // far less than what promises last longer than the leases that rely on them
	suspendPrecision = 100 * time.Microsecond // how closely the time that the machine slept is known
)

func newSuspendAwareClock(s *clock.System, both func() (clock.Mono, time.Duration), boot func() time.Duration) *suspendAwareClock {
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

// resample asks the kernel how long the machine has slept. Without a sleep since the last look, that
// stays exactly the same.
func (c *suspendAwareClock) resample(ahead, slept time.Duration) *clockSample {
	// before the kernel is asked, so that the next call notices a sleep in between
	_, aheadNow := c.both()
	l := &clockSample{ahead: max(ahead, aheadNow), slept: slept} // the thread may have lost its processor between the two clocks
	for {
		l.at = c.System.Coarse()
		kernel := clock.Mono(c.boot() - c.start)
		lower, upper := kernel.Sub(c.System.Coarse()), kernel.Sub(l.at)
		if lower <= slept && slept <= upper {
			break
		}
		if upper-lower < suspendPrecision { // else the thread lost its processor in between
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
