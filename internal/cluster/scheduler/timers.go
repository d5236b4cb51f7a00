package scheduler

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// member is a replica together with the worker's scheduling state for it.
type member struct {
	Replica
	active    bool          // the replica takes part in the current iteration of the worker loop
	quiescent bool          // the replica ticks at the reduced rate
	phase     time.Duration // offset of its ticks within the tick interval
	tick      clock.Handle  // timer for its next tick
	wake      clock.Handle  // timer for its next wake-up; 0 if there is none
	wakeAt    clock.Mono
}

// timer is an entry in the worker's timing wheel. If `ticks` is true, the timer triggers a
// replica's next tick. Otherwise it wakes the replica up.
type timer struct {
	*member
	ticks bool
}

const (
	timerGrain = 100 * time.Microsecond
	// tickGroups is the number of groups into which a worker divides its replicas. The groups tick
	// at different times, which spreads the work over several iterations of the worker loop. The
	// replicas of one group tick together, so that their outgoing messages can be batched.
	tickGroups = 10
	// tickGroupSize is how many replicas a worker adds to one tick group before it starts to fill
	// the next group. A worker with few replicas therefore ticks them all at the same time.
	tickGroupSize = 256
	// quiescentTickIntervals is the number of tick intervals between two ticks of a quiescent
	// replica.
	quiescentTickIntervals = 100
)

// nextPhase returns the tick offset for the next replica to be added.
func (w *Worker) nextPhase() time.Duration {
	group := len(w.members) / tickGroupSize % tickGroups
	return w.opts.Tick / tickGroups * time.Duration(group)
}

// setTick schedules a replica's next tick after now. Missed ticks are skipped.
func (w *Worker) setTick(m *member, now clock.Mono) {
	interval, phase := w.opts.Tick, m.phase
	if m.quiescent { // a group's rare ticks coincide too, so that an idle worker seldom wakes
		interval, phase = interval*quiescentTickIntervals, phase*quiescentTickIntervals
	}
	next := interval - (time.Duration(now)+interval-phase)%interval
	m.tick = w.timers.Add(now.Add(next), timer{m, true})
}

// resumeTicks returns a quiescent replica to the normal tick rate. Call it before delivering
// anything to the replica.
func (w *Worker) resumeTicks(m *member, now clock.Mono) {
	if m.quiescent {
		m.quiescent = false
		w.timers.Cancel(m.tick)
		w.setTick(m, now)
	}
}

// setWake schedules a replica's wake-up, or cancels it if at is 0.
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

// fireTimers runs the ticks and wake-ups that are due.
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
