package clock

import (
	"sync/atomic"
	"time"
)

// Steady is a function that reports whether monotonic time is known to have run without a pause
// since the given time. Monotonic time stops when the machine is paused, for example by a
// hypervisor. After a pause, a lease might have expired although the local clock still shows it as
// valid. The same applies to any time-limited promise from another node.
//
// Read the clock before calling such a function, because reading the clock is what detects pauses.
// A nil Steady counts as always true.
type Steady func(since Mono) bool

// Since reports whether monotonic time has run without a pause since t, by calling s. It returns
// true if s is nil.
func (s Steady) Since(t Mono) bool { return s == nil || s(t) }

// Never is a function of type Steady that always returns false. It is for nodes that do not trust
// their clock. Such a node holds no leases, and confirms every read with other nodes.
func Never(Mono) bool { return false }

// Leaps detects that the machine was paused, for example by a hypervisor during a snapshot or a
// migration. Monotonic time stops during such a pause. When the wall clock is corrected afterwards,
// it jumps ahead of monotonic time. That jump is called a leap. If neither clock is corrected, the
// pause goes undetected. Leaps is safe for concurrent use.
type Leaps struct {
	ahead atomic.Int64 // how far wall time was ahead of monotonic time, in ns
	last  atomic.Int64 // monotonic time of the last detected pause of the machine
}

// leapTolerance is how far wall time can gain on monotonic time before Leaps assumes that the
// machine was paused. It must be much smaller than the safety margin of a lease. That margin exists
// because the granting node honours a lease for longer than the holder uses it.
const leapTolerance = 10 * time.Millisecond

// Compare checks whether wall time has jumped ahead of monotonic time. The machine might then have
// been paused, so Compare records the jump as a pause. The parameter `ahead` is wall time minus
// monotonic time. The parameter `now` is the monotonic time, read right after `ahead` was measured.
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

// Steady reports whether the machine has run without a detected pause since the given time. The
// method value l.Steady has the function type Steady.
func (l *Leaps) Steady(since Mono) bool { return since >= Mono(l.last.Load()) }
