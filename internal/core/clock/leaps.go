package clock

import (
	"sync/atomic"
	"time"
)

// Steady reports whether monotonic time is known to have run without a pause since the given time.
// Monotonic time stops when the machine is paused, for example by a hypervisor. After a pause, a
// lease may have expired although the local clock still shows it as valid. The same applies to any
// time-limited guarantee from another node.
//
// Read the clock before calling a Steady, because reading the clock is what detects pauses. A nil
// Steady always reports true.
type Steady func(since Mono) bool

// Since reports whether monotonic time has run without a pause since t, by calling s. It returns
// true if s is nil.
func (s Steady) Since(t Mono) bool { return s == nil || s(t) }

// Never is a Steady that always reports false, for nodes that do not trust their clock. Such a node
// holds no leases, and confirms every read with other nodes.
func Never(Mono) bool { return false }

// Leaps detects that the machine was paused. When a hypervisor pauses a machine, for a snapshot or
// a migration, monotonic time stops too. The wall clock is corrected afterwards, so wall time jumps
// ahead of monotonic time. That jump is called a leap. If neither clock is corrected, the pause
// goes undetected. Leaps is safe for concurrent use.
type Leaps struct {
	ahead atomic.Int64 // how far wall time was ahead of monotonic time, in ns
	last  atomic.Int64 // monotonic time of the last detected pause of the machine
}

// leapTolerance is how far wall time may get ahead of monotonic time, in total, before Leaps
// assumes that the machine was paused. The value must be much smaller than the safety margin of a
// lease. That margin is the extra time for which the granting node honours a lease after the holder
// stops using it.
const leapTolerance = 10 * time.Millisecond

// Compare records a leap, which is a sign that the machine was paused, if wall time has jumped
// ahead of monotonic time. The parameter `ahead` is wall time minus monotonic time. The parameter
// `now` is the monotonic time, read right after that measurement.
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

// Steady reports whether no pause of the machine has been detected since the given time. Callers
// can use l.Steady as a value of the function type Steady.
func (l *Leaps) Steady(since Mono) bool { return since >= Mono(l.last.Load()) }
