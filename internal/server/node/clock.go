package node

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// newClock returns the machine's clock.
func newClock() *sleepless {
	c := clock.NewSystem()
	boot := sinceBoot()
	if boot == nil {
		boot = func() time.Duration { return time.Duration(c.Coarse()) }
	}
	return newSleepless(c, c.Both, boot)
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

// sleepless is a clock whose monotonic time goes on while the machine sleeps. Go's own clock stands
// still then, so a leader that wakes would trust a lease that has ended for the other nodes. Only
// the kernel knows how long it slept, and to ask it takes twenty times as long as to ask Go's
// clocks. But wall time goes on, too. So Mono asks the kernel each 10 ms, and at once if wall time
// and Go's monotonic time have moved apart.
type sleepless struct {
	*clock.System
	both  func() (now clock.Mono, ahead time.Duration) // System's
	boot  func() time.Duration                         // the kernel's, which goes on in sleep
	start time.Duration                                // of boot
	last  atomic.Pointer[look]
}

// look is what the clocks said when the kernel was last asked.
type look struct {
	at    clock.Mono    // Go's monotonic time
	ahead time.Duration // how far wall time was ahead of that
	slept time.Duration // since the start
}

const (
	lookEach = 10 * time.Millisecond
	apart    = time.Millisecond       // far less than what promises last longer than the leases that rely on them
	exact    = 100 * time.Microsecond // how closely the time that the machine slept is known
)

func newSleepless(s *clock.System, both func() (clock.Mono, time.Duration), boot func() time.Duration) *sleepless {
	c := &sleepless{System: s, both: both, boot: boot, start: boot() - time.Duration(s.Coarse())}
	c.last.Store(&look{})
	return c
}

// Mono implements clock.Clock.
func (c *sleepless) Mono() clock.Mono {
	now, ahead := c.both()
	l := c.last.Load()
	if now.Sub(l.at) > lookEach || (ahead-l.ahead).Abs() > apart {
		l = c.look(ahead, l.slept)
		now = l.at
	}
	return now.Add(l.slept)
}

// look asks the kernel how long the machine has slept. Without a sleep since the last look, that
// stays exactly the same.
func (c *sleepless) look(ahead, slept time.Duration) *look {
	// before the kernel is asked, so that the next call notices a sleep in between
	_, again := c.both()
	l := &look{ahead: max(ahead, again), slept: slept} // the thread may have lost its processor between the two clocks
	for {
		l.at = c.System.Coarse()
		kernel := clock.Mono(c.boot() - c.start)
		least, most := kernel.Sub(c.System.Coarse()), kernel.Sub(l.at)
		if least <= slept && slept <= most {
			break
		}
		if most-least < exact { // else the thread lost its processor in between
			l.slept = most
			break
		}
	}
	c.Compare(l.ahead, l.at.Add(l.slept))
	c.last.Store(l)
	return l
}

// Coarse implements clock.Clock.
func (c *sleepless) Coarse() clock.Mono { return c.System.Coarse().Add(c.last.Load().slept) }
