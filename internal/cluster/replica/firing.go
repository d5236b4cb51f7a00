package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// firing is the leader's single timer for all pending events of a range (E2, E11). Each range has a
// replicated current time, called the range clock. An event becomes due when the range clock
// reaches its due time.
//
// Shortly before that time, the leader fetches a timestamp and proposes an advance. An advance is a
// command that only moves the range clock, to slightly ahead of the timestamp oracle. By the due
// time the advance is already replicated, so the leader only has to deliver the event.
//
// All due times here are in ms since 1970, by the oracle's clock.
type firing struct {
	leader *leaderState
	// pending holds the due time of each partition's first pending event, or 0 if the partition has
	// none. It is nil until it has been loaded from the store.
	pending        []int64
	nextDue        int64      // earliest due time of any pending event; 0 if there is none
	needsTimestamp bool       // the next fetch must include a timestamp for advancing the range clock
	fetching       bool       // a timestamp for advancing the range clock is being fetched
	lastAdvanceAt  clock.Mono // when the last command to advance the range clock was appended to the log
	// advanceTarget is the time to which the last proposed command will set the range clock, which
	// is the range's replicated current time. Until the range clock reaches advanceTarget, that
	// command is still in flight.
	advanceTarget base.Timestamp
	// nextDueAfterTarget is the due time of the first pending event after advanceTarget. It is 0 if
	// there is none, and -1 if it has not been looked up yet.
	nextDueAfterTarget int64
	leadMS             int64 // how far ahead of the timestamp oracle the leader sets the range clock
	// measureStart is the start time of the current latency measurement. The leader measures the
	// time from when the timer fires until the range clock has advanced.
	measureStart clock.Mono
	// measuredAdvance identifies the command whose latency the leader is measuring. It holds the
	// time to which that command sets the range clock. It is 0 until the command has been appended
	// to the log.
	measuredAdvance base.Timestamp
	// clockPassedAt is the local time by which the timestamp oracle will certainly have caught up
	// with the range clock. The range clock is the range's replicated current time, and can run
	// slightly ahead of the oracle.
	clockPassedAt clock.Mono
	// timerAt is the time for which the timer is set, or 0. It ignores a time that had already
	// passed when the timer was set.
	timerAt clock.Mono
}

const (
	firstLeadMS = 10
	// MaxLeadMS is how many milliseconds a range's replicated clock is allowed to run ahead of the
	// timestamp oracle.
	MaxLeadMS = 50
	// lateTimerDelay is the delay from which a timer indicates that the node is short of CPU time.
	lateTimerDelay = 2 * time.Millisecond
)

// applied implements duty. If the range clock has reached the advance whose latency the leader was
// measuring, leadMS moves toward twice that latency.
func (f *firing) applied(now clock.Mono, fx *command.Effects) {
	if f.measuredAdvance != 0 && f.measuredAdvance <= f.leader.r.state.Clock {
		f.leadMS = min(max(2*now.Sub(f.measureStart).Milliseconds()+2, f.leadMS-1), MaxLeadMS)
		f.measuredAdvance = 0
	}
	for _, e := range fx.Published {
		f.notePending(e.Partition, e.PendingMS)
	}
}

// run implements duty. If the timer is late, it asks the engine to leave more CPU time.
func (f *firing) run(now clock.Mono) {
	if f.timerAt != 0 && now.Sub(f.timerAt) >= lateTimerDelay {
		f.timerAt = 0
		f.leader.r.opts.Engine.Yield()
	}
	if f.leader.splitting() {
		return
	}
	if err := f.refreshDue(); err != nil {
		f.leader.failTimelineRead(err)
		return
	}
	f.checkTimer(now)
}

// advanceInterval returns the minimum time between two proposals that advance the range clock,
// which is the range's replicated current time. The interval is half of leadMS. That is normally
// long enough for one proposal to be applied before the next is made. If log writes are slow, the
// leader proposes anyway, because the proposal can join the next group commit. If log writes hang,
// the interval grows.
func (f *firing) advanceInterval() time.Duration {
	pause := milliseconds(f.leadMS) / 2
	if f.measuredAdvance != 0 {
		pause = max(pause, f.lastAdvanceAt.Sub(f.measureStart)/16)
	}
	return pause
}

// next implements duty. It returns when the leader should fetch a timestamp to advance the range
// clock, or 0 if that is not needed or already in progress.
func (f *firing) next(now clock.Mono) clock.Mono {
	due := f.nextUncovered()
	if due == 0 || f.needsTimestamp || f.fetching || f.leader.fetches.retryAt != 0 {
		f.timerAt = 0
		return 0
	}
	at := clock.Mono(1) // fetch immediately if this node has no time from the oracle yet
	if ms, received, ok := f.leader.r.env.OracleAnchor(); ok {
		at = received.Add(timerDelay(ms, due, f.leader.r.opts.Dispatch.TimerResolution) - milliseconds(f.leadMS))
	}
	if at = max(at, f.lastAdvanceAt.Add(f.advanceInterval()), 1); at > now {
		f.timerAt = at
	}
	return at
}

// nextUncovered returns the due time of the next event that needs another advance of the range
// clock. It skips events that are due by the time of an advance that has already been proposed. The
// result is in ms since 1970. It is 0 if there is no such event, and -1 if the event has not been
// looked up yet. The time at which a schedule needs its next run counts like a due time.
func (f *firing) nextUncovered() int64 {
	due, reached := f.nextDue, f.leader.r.state.Clock
	if f.advanceTarget > reached {
		due, reached = f.nextDueAfterTarget, f.advanceTarget
	}
	return earlier(due, f.leader.planner.nextAfter(reached.Millis()))
}

// checkTimer requests a timestamp from the oracle if the timer has expired. The timestamp is used
// to advance the range clock (the range's replicated current time).
func (f *firing) checkTimer(now clock.Mono) {
	expired := func() bool {
		at := f.next(now)
		return at != 0 && at <= now && !f.leader.paused()
	}
	if expired() && f.nextUncovered() < 0 {
		if err := f.findNextAfterTarget(); err != nil {
			f.leader.failTimelineRead(err)
			return
		}
	}
	if expired() {
		f.needsTimestamp = true
		if f.measuredAdvance == 0 {
			f.measureStart = now
		}
	}
}

// advance proposes a command that sets the range clock to t plus leadMS. The range clock is the
// range's replicated current time, and t is a timestamp from the oracle. advance does nothing if no
// event would be due by the new time.
func (f *firing) advance(now clock.Mono, t base.Timestamp) {
	t = min(t+base.TimestampAt(f.leadMS), base.MaxTimestamp)
	if due := f.nextUncovered(); due == 0 || t.Millis() < due {
		return // no further event would become due; firing.next will schedule the next check
	}
	before := f.advanceTarget
	f.lastAdvanceAt, f.advanceTarget, f.nextDueAfterTarget, f.clockPassedAt = now, t, -1,
		now.Add(milliseconds(f.leadMS+1))
	if f.measuredAdvance == 0 {
		f.measuredAdvance = t
	}
	f.leader.proposeInternal(command.Header{Kind: command.KindAdvance, Time: t}, nil, 0,
		func(_ command.Result, err error) {
			if err != nil { // the advance was not appended
				f.advanceTarget, f.measuredAdvance = before, 0
			}
		})
}

// notePending records that a partition has a new pending event due at dueMS. It ignores a dueMS of
// 0.
func (f *firing) notePending(p base.PartitionID, dueMS int64) {
	if dueMS == 0 || f.pending == nil {
		return
	}
	first := &f.pending[p.Partition-f.leader.r.partitions[0].Partition]
	*first, f.nextDue = earlier(*first, dueMS), earlier(f.nextDue, dueMS)
	if dueMS > f.advanceTarget.Millis() {
		f.nextDueAfterTarget = earlier(f.nextDueAfterTarget, dueMS)
	}
}

// earlier returns the earlier of two times, where 0 means never.
func earlier(a, b int64) int64 {
	if a == 0 || b != 0 && b < a {
		return b
	}
	return a
}

// refreshDue finds the partitions whose first pending event has become due. For each such
// partition, it notifies the dispatcher and looks up the next pending event.
func (f *firing) refreshDue() error {
	clockMS := f.leader.r.state.Clock.Millis()
	if f.pending == nil {
		// Mark every partition as overdue (-1), so that the loop below loads its next due time.
		f.pending = slices.Repeat([]int64{-1}, len(f.leader.r.partitions))
	} else if f.nextDue == 0 || clockMS < f.nextDue {
		return nil
	}
	f.nextDue = 0
	for i, first := range f.pending {
		if first != 0 && first <= clockMS {
			p := f.leader.r.partitions[i]
			due, ok, err := timeline.NextDue(f.leader.r.opts.Engine, p, clockMS)
			if err != nil {
				return err
			}
			if !ok {
				due = 0
			}
			f.pending[i], first = due, due
			f.leader.events.Raised(p)
		}
		f.nextDue = earlier(f.nextDue, first)
	}
	return nil
}

// findNextAfterTarget looks up the first pending event that is due after advanceTarget, and stores
// its due time in nextDueAfterTarget.
func (f *firing) findNextAfterTarget() error {
	reachMS := f.advanceTarget.Millis()
	f.nextDueAfterTarget = 0
	for i, first := range f.pending {
		if first != 0 && first <= reachMS {
			due, ok, err := timeline.NextDue(f.leader.r.opts.Engine, f.leader.r.partitions[i], reachMS)
			if err != nil {
				return err
			}
			if !ok {
				due = 0
			}
			first = due
		}
		f.nextDueAfterTarget = earlier(f.nextDueAfterTarget, first)
	}
	return nil
}

// timerDelay returns the delay for a timer that is set at nowMS and should fire at atMS. Both times
// are in ms since 1970, by the timestamp oracle's clock. atMS is rounded up to a multiple of
// `resolution`, so that the timers of many ranges fire together and none fires early. The delay is
// between zero and about a day, so that extreme times cannot cause an overflow.
func timerDelay(nowMS, atMS int64, resolution time.Duration) time.Duration {
	step := max(1, resolution.Milliseconds())
	atMS = min(atMS, nowMS+(24*time.Hour).Milliseconds())
	firesAt := (atMS + step - 1) / step * step
	return time.Duration(max(0, firesAt-nowMS)) * time.Millisecond
}
