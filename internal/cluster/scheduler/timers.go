package scheduler

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// member is a resident, and what its worker knows about it.
type member struct {
	Replica
	active    bool          // it takes part in the turn
	quiescent bool          // its next tick is far
	phase     time.Duration // its ticks come this long after each multiple of the tick interval
	tick      clock.Handle  // timer of its next tick
	wake      clock.Handle  // timer of its next wake-up; 0 if there is none
	wakeAt    clock.Mono
}

// timer is an item in the worker's wheel: a tick of a resident, or else its wake-up.
type timer struct {
	*member
	ticks bool
}

const (
	timerGrain = 100 * time.Microsecond
	// Residents tick in groups, one after the other, so that no turn becomes long because all of
	// them tick in it. Members of a group share a turn, and messages to other nodes.
	tickGroups = 10
	// tickGroupSize is how many residents a group gets before the next group gets some. So a few
	// residents form a single group.
	tickGroupSize = 256
	// quiescentTickIntervals is how many tick intervals lie between the ticks of a resident that rests.
	quiescentTickIntervals = 100
)

// nextPhase returns when the next resident to be added should tick.
func (w *Worker) nextPhase() time.Duration {
	group := len(w.members) / tickGroupSize % tickGroups
	return w.opts.Tick / tickGroups * time.Duration(group)
}

// setTick sets the timer for a resident's next tick after now. It repeats no missed ticks.
func (w *Worker) setTick(m *member, now clock.Mono) {
	since := (time.Duration(now) - m.phase) % w.opts.Tick
	next := w.opts.Tick - since
	if m.quiescent {
		next += (quiescentTickIntervals - 1) * w.opts.Tick
	}
	m.tick = w.timers.Add(now.Add(next), timer{m, true})
}

// resumeTicks gives a resident its ticks back. Call it before the resident gets anything.
func (w *Worker) resumeTicks(m *member, now clock.Mono) {
	if m.quiescent {
		m.quiescent = false
		w.timers.Cancel(m.tick)
		w.setTick(m, now)
	}
}

// setWake sets the timer for a resident's wake-up. 0 means that it needs none.
func (w *Worker) setWake(m *member, at clock.Mono) {
	if at == m.wakeAt {
		return
	}
	w.timers.Cancel(m.wake)
	m.wake, m.wakeAt = 0, at
	if at != 0 {
		m.wake = w.timers.Add(at, timer{m, false})
	}
}

// fireTimers ticks and wakes the residents whose time has come.
func (w *Worker) fireTimers(now clock.Mono) {
	w.timers.Advance(now, func(t timer) {
		w.running = t.Range()
		if t.ticks {
			if t.Tick(now) {
				w.activate(t.member)
			}
			t.quiescent = !t.active && t.Quiescent()
			w.setTick(t.member, now)
			return
		}
		w.resumeTicks(t.member, now)
		t.wake, t.wakeAt = 0, 0
		t.Notify(now)
		w.activate(t.member)
	})
	w.running = 0
}
