package replica

import (
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Jump tells a leader on a development node that the cluster's time has jumped to ToMS. The oracle
// follows, and the leader of a topic's range starts the work that has become due. The sender
// repeats the item until that work is done. A restore from the future sends it to the oracle alone.
type Jump struct {
	ToMS int64
	Done func(Upcoming, error) // must not block
}

// Upcoming holds the next times that matter to a range, in ms since 1970. Zero means never.
type Upcoming struct {
	// WorkMS is when the range must next attend to an event, a guard or a schedule. A time up to
	// Jump.ToMS means that work remains. The event for that time may have been cancelled.
	WorkMS  int64
	EventMS int64 // the due time of the first pending event or run; set only if no work remains
}

// Merge adds the times of another range.
func (u *Upcoming) Merge(other Upcoming) {
	u.WorkMS, u.EventMS = earlier(u.WorkMS, other.WorkMS), earlier(u.EventMS, other.EventMS)
}

// Reject implements Item.
func (j *Jump) Reject(cause error) { j.Done(Upcoming{}, cause) }

// Deadline implements Item.
func (j *Jump) Deadline() clock.Mono { return 0 }

func (j *Jump) deliver(r *Replica, now clock.Mono) {
	l := r.leaderFor(j)
	switch {
	case l == nil:
	case l.oracle != nil:
		l.oracle.oracle.Jump(j.ToMS, now)
		l.oracle.step(now)
		j.Done(Upcoming{}, l.oracle.oracle.Unavailable())
	default:
		l.firing.lastAdvanceAt = 0 // the pause between advances would limit the jumps per second
		l.firing.checkTimer(now)
		j.Done(l.upcoming(j.ToMS))
	}
}

func (l *leaderState) upcoming(nowMS int64) (Upcoming, error) {
	u := Upcoming{WorkMS: l.nextWorkMS()}
	if u.WorkMS <= nowMS {
		return u, nil
	}
	for i, first := range l.firing.pending {
		if first == 0 {
			continue
		}
		due, ok, err := timeline.NextDue(l.r.opts.Engine, l.r.partitions[i], l.r.state.Clock.Millis())
		if err != nil {
			return u, err
		}
		if ok {
			u.EventMS = earlier(u.EventMS, due)
		}
	}
	err := l.addUnpublishedRuns(&u)
	return u, err
}

// addUnpublishedRuns lowers u.EventMS to the next run of the schedules with NoOverlap, which have
// no pending event.
func (l *leaderState) addUnpublishedRuns(u *Upcoming) error {
	visit := func(s *timeline.Schedule) bool {
		if s.NoOverlap {
			u.EventMS = earlier(u.EventMS, s.PlannedMS+1)
		}
		return !s.NoOverlap
	}
	for i, first := range l.planner.firstMS {
		beforeMS := earlier(u.EventMS, timeline.MaxDueMS)
		if first == 0 || first >= beforeMS {
			continue
		}
		if _, err := timeline.ScanUnplanned(l.r.opts.Engine, l.r.partitions[i], first, beforeMS-1, visit); err != nil {
			return err
		}
	}
	return nil
}

// nextWorkMS returns the earliest time of a pending event, an undecided guard or an unplanned
// schedule. It returns 0 if there is none, and `unscanned` while that is not known.
func (l *leaderState) nextWorkMS() int64 {
	if l.firing.pending == nil || l.planner.firstMS == nil || l.planner.inFlight || !l.guards.known {
		return unscanned
	}
	next := earlier(earlier(l.firing.nextDue, l.guards.firstMS), l.planner.nextMS)
	if next > timeline.MaxDueMS { // a schedule has no further run
		return 0
	}
	return next
}
