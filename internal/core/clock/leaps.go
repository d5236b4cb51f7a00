package clock

import (
	"sync/atomic"
	"time"
)

// Steady reports whether monotonic time is known to have run without a pause since an earlier
// reading of the node's clock. If it has not, a lease that was obtained at that time, or another
// node's time-limited guarantee, may have expired although the local clock shows it as valid. Call
// it after reading the clock, because pauses are detected during that reading. A nil Steady always
// reports true.
type Steady func(since Mono) bool

// Since calls s. It returns true if s is nil.
func (s Steady) Since(t Mono) bool { return s == nil || s(t) }

// Never is the Steady of nodes that do not trust their clock. They hold no leases, and confirm
// every read with other nodes.
func Never(Mono) bool { return false }

// Leaps detects that the machine was paused. When a hypervisor pauses a machine, for a snapshot or
// a migration, monotonic time stops too. When the wall clock is corrected afterwards, it leaps
// ahead of monotonic time, which Leaps notices. It cannot detect a pause after which neither clock
// is corrected. It is safe for concurrent use.
type Leaps struct {
	ahead atomic.Int64 // how far wall time was ahead of monotonic time, in ns
	last  atomic.Int64 // monotonic time of the last leap
}

// leapTolerance is how far wall time may move ahead of monotonic time, in total, before that counts
// as a leap. It must be much smaller than the safety margin of a lease, which is the time by which
// the grantor's guarantee outlasts the lease.
const leapTolerance = 10 * time.Millisecond

// Compare checks for a leap. ahead is how far wall time is ahead of monotonic time, and now is the
// monotonic time right after ahead was measured.
func (l *Leaps) Compare(ahead time.Duration, now Mono) {
	switch was := l.ahead.Load(); {
	case int64(ahead)-was > int64(leapTolerance):
		for last := l.last.Load(); last < int64(now) && !l.last.CompareAndSwap(last, int64(now)); {
			last = l.last.Load()
		}
		l.ahead.Store(int64(ahead))
	case int64(ahead) < was: // the wall clock was set back
		l.ahead.CompareAndSwap(was, int64(ahead))
	}
}

// Steady reports whether no leap has been detected since the given time. The method can be used as
// a Steady.
func (l *Leaps) Steady(since Mono) bool { return since >= Mono(l.last.Load()) }
