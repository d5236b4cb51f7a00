package clock

import (
	"sync/atomic"
	"time"
)

// Steady says whether monotonic time surely went on since a time that the node's clock returned. If
// it did not, a lease or a promise of others from then may be over although the clock says that it
// lasts. Ask after the clock was read: only that compares it with wall time. Nil means always.
type Steady func(since Mono) bool

// Since calls s, unless it is nil.
func (s Steady) Since(t Mono) bool { return s == nil || s(t) }

// Never is for nodes that trust no clock: they hold no lease, and ask others each time.
func Never(Mono) bool { return false }

// Leaps notices that a machine was paused. If a hypervisor does that, for a snapshot or a
// migration, monotonic time stands still with the machine. When the machine's wall clock is set
// right afterwards, it leaps ahead of monotonic time. A pause that leaves both clocks behind goes
// unnoticed. Safe for concurrent use.
type Leaps struct {
	ahead atomic.Int64 // how far wall time was ahead of monotonic time, in ns
	last  atomic.Int64 // monotonic time of the last leap
}

// leapTolerance is how far wall time may leap, in all, before it counts. It must be far less than what
// promises last longer than the leases that rely on them.
const leapTolerance = 10 * time.Millisecond

// Compare takes how far wall time is ahead of monotonic time, and the monotonic time right after
// that was read.
func (l *Leaps) Compare(ahead time.Duration, now Mono) {
	switch was := l.ahead.Load(); {
	case int64(ahead)-was > int64(leapTolerance):
		for last := l.last.Load(); last < int64(now) && !l.last.CompareAndSwap(last, int64(now)); {
			last = l.last.Load()
		}
		l.ahead.Store(int64(ahead))
	case int64(ahead) < was: // it was set back
		l.ahead.CompareAndSwap(was, int64(ahead))
	}
}

// Steady says whether no leap was noticed since a time. It is a Steady.
func (l *Leaps) Steady(since Mono) bool { return since >= Mono(l.last.Load()) }
