// Package clock abstracts the system clock. Every package below the API gateways receives a Clock
// from its caller, so that tests can run a whole cluster on a Manual clock.
package clock

import (
	"sync"
	"time"
)

// Mono is monotonic time since an arbitrary start in this process. It never jumps, and it keeps
// advancing while the machine is suspended. Leases and timers use it.
type Mono time.Duration

// Add returns m + d.
func (m Mono) Add(d time.Duration) Mono { return m + Mono(d) }

// Sub returns m − n.
func (m Mono) Sub(n Mono) time.Duration { return time.Duration(m - n) }

// Clock provides monotonic time and wall time. Only the timestamp oracle uses wall time, and only
// as a starting point. From there, the oracle measures elapsed time with the monotonic clock.
type Clock interface {
	Mono() Mono
	// Coarse is a cheaper alternative to Mono, and is accurate enough for request deadlines. It can
	// miss time during which the machine was suspended, until Mono is called again. Do not use
	// Coarse for leases.
	Coarse() Mono
	WallMS() int64 // milliseconds since 1970; may jump in either direction
}

// System is the Clock of the Go runtime. On most systems its monotonic time stops while the machine
// is suspended.
type System struct {
	Leaps
	start time.Time
}

// NewSystem returns a System clock whose monotonic time starts at one second. The monotonic time is
// therefore never 0, and callers can use 0 to mean "never".
func NewSystem() *System { return &System{start: time.Now().Add(-time.Second)} }

// Mono implements Clock.
func (c *System) Mono() Mono {
	ahead := c.Ahead()
	now := c.Coarse()
	c.Compare(ahead, now)
	return now
}

// Coarse implements Clock.
func (c *System) Coarse() Mono { return Mono(time.Since(c.start)) }

// Both reads the monotonic clock and the wall clock together. It returns the monotonic time, and
// wall time minus monotonic time.
func (c *System) Both() (now Mono, ahead time.Duration) {
	t := time.Now()
	now = Mono(t.Sub(c.start))
	return now, time.Duration(t.UnixNano()) - time.Duration(now)
}

// Ahead returns wall time minus monotonic time. Pass the result to Compare to detect whether the
// machine was suspended.
func (c *System) Ahead() time.Duration {
	_, ahead := c.Both()
	if was := time.Duration(c.ahead.Load()); (ahead - was).Abs() > leapTolerance {
		_, again := c.Both()
		ahead = max(ahead, again) // the thread may have been descheduled between reading the two clocks
	}
	return ahead
}

// WallMS implements Clock.
func (c *System) WallMS() int64 { return time.Now().UnixMilli() }

// Manual is a clock that moves only when a test moves it. It is safe for concurrent use.
type Manual struct {
	mu     sync.Mutex
	mono   Mono
	wallNS int64
}

// NewManual returns a manual clock. Its wall time starts at wallMS, and its monotonic time starts
// at one second.
func NewManual(wallMS int64) *Manual {
	return &Manual{mono: Mono(time.Second), wallNS: wallMS * 1e6}
}

// Mono implements Clock.
func (c *Manual) Mono() Mono {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mono
}

// Coarse implements Clock.
func (c *Manual) Coarse() Mono { return c.Mono() }

// WallMS implements Clock.
func (c *Manual) WallMS() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.wallNS / 1e6
}

// Advance moves monotonic time and wall time forward. d must not be negative.
func (c *Manual) Advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mono = c.mono.Add(d)
	c.wallNS += int64(d)
}

// StepWall moves only wall time, in either direction.
func (c *Manual) StepWall(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wallNS += int64(d)
}
