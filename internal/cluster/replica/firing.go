package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// firing makes events fall due: the orderer's one timer for the range (E2, E11). It brings the
// range's clock past an event a little before its time, so that the event only needs to be handed
// out then.
type firing struct {
	leader             *leaderState
	pending            []int64        // ms of the first pending event of each partition; 0: it has none; nil: not looked up yet
	nextDue            int64          // the least of them; 0: nothing is pending
	needsTimestamp     bool           // a timestamp is wanted for an advance
	fetching           bool           // it has been asked for
	lastAdvanceAt      clock.Mono     // when the last advance was appended
	advanceTarget      base.Timestamp // the time of that advance; it is under way while the range's clock is below
	nextDueAfterTarget int64          // ms of the first pending event above reach; 0: there is none; -1: not looked up yet
	leadMS             int64          // how far ahead of the oracle the next advance brings the clock
	measureStart       clock.Mono     // when the timer rang for the advance that is being timed
	measuredAdvance    base.Timestamp // the time of that advance; 0: it is not appended yet
	clockPassedAt      clock.Mono     // by then, the oracle has surely passed the range's clock
}

const (
	firstLeadMS = 10
	// MaxLeadMS bounds how far the clock of a range is ahead of the oracle.
	MaxLeadMS = 50
)

// applied fits the lead to the time that an advance took, once the range's clock has reached it.
func (f *firing) applied(now clock.Mono, reached base.Timestamp) {
	if f.measuredAdvance != 0 && f.measuredAdvance <= reached {
		f.leadMS = min(max(2*now.Sub(f.measureStart).Milliseconds()+2, f.leadMS-1), MaxLeadMS)
		f.measuredAdvance = 0
	}
}

// advanceInterval returns how long to wait from one advance to the next: half of the lead. So the next one
// finds the last one applied, unless saves are slow. Then it follows nevertheless, because it may
// still share the next save. If saves hang, the pauses become longer.
func (f *firing) advanceInterval() time.Duration {
	pause := milliseconds(f.leadMS) / 2
	if f.measuredAdvance != 0 {
		pause = max(pause, f.lastAdvanceAt.Sub(f.measureStart)/16)
	}
	return pause
}

// wake returns when to ask for the time, to bring the range's clock past the first pending event.
func (f *firing) wake() clock.Mono {
	due := f.nextUncovered()
	if f.leader.r.holds() || f.leader.splitting() || due == 0 || f.needsTimestamp || f.fetching || f.leader.fetches.retryAt != 0 {
		return 0
	}
	at := clock.Mono(1) // no oracle time is known yet: ask for it at once
	if ms, received, ok := f.leader.r.env.OracleAnchor(); ok {
		at = received.Add(timerDelay(ms, due, f.leader.r.opts.Dispatch.TimerResolution) - milliseconds(f.leadMS))
	}
	return max(at, f.lastAdvanceAt.Add(f.advanceInterval()), 1)
}

// nextUncovered returns when the first pending event falls due that no advance under way reaches, in ms
// since 1970. It returns 0 if there is none, and -1 if that is not looked up yet.
func (f *firing) nextUncovered() int64 {
	if f.advanceTarget > f.leader.r.state.Clock {
		return f.nextDueAfterTarget
	}
	return f.nextDue
}

// checkTimer has the oracle asked for the time if the timer for the next advance has rung.
func (f *firing) checkTimer(now clock.Mono) {
	expired := func() bool {
		at := f.wake()
		return at != 0 && at <= now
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

// advance proposes to raise the range's clock a little above t, the time of the oracle, if an event
// is due by then.
func (f *firing) advance(now clock.Mono, t base.Timestamp) {
	t = min(t+base.TimestampAt(f.leadMS), base.MaxTimestamp)
	if plant.On(plant.FiresEarly) {
		t += base.TimestampAt(2000)
	}
	if due := f.nextUncovered(); due == 0 || t.Millis() < due {
		return // the timer is set anew from the oracle time just seen
	}
	before := f.advanceTarget
	f.lastAdvanceAt, f.advanceTarget, f.nextDueAfterTarget, f.clockPassedAt = now, t, -1, now.Add(milliseconds(f.leadMS+1))
	if f.measuredAdvance == 0 {
		f.measuredAdvance = t
	}
	f.leader.proposeInternal(command.Header{Kind: command.KindAdvance, Time: t}, nil, 0, func(_ command.Result, err error) {
		if err != nil { // it was not appended
			f.advanceTarget, f.measuredAdvance = before, 0
		}
	})
}

// notePending notes that a partition has a pending event; dueMS is 0 if there is none.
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

// earlier returns the earlier of two times, of which 0 means never.
func earlier(a, b int64) int64 {
	if a == 0 || b != 0 && b < a {
		return b
	}
	return a
}

// refreshDue finds the partitions whose first pending event has fallen due, and seeks their next
// ones.
func (f *firing) refreshDue() error {
	clockMS := f.leader.r.state.Clock.Millis()
	if f.pending == nil {
		f.pending = slices.Repeat([]int64{-1}, len(f.leader.r.partitions)) // as if all had fallen due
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

// findNextAfterTarget finds the first pending event above the reach of the advances under way.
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

// timerDelay returns how long after nowMS a timer for atMS rings. Both are times of the oracle, in ms
// since 1970. Timers ring at multiples of the resolution, so those of many ranges ring together,
// and none early. The longest pause is about a day, so that a time far off, or long past, does not
// overflow the clock.
func timerDelay(nowMS, atMS int64, resolution time.Duration) time.Duration {
	step := max(1, resolution.Milliseconds())
	atMS = min(atMS, nowMS+(24*time.Hour).Milliseconds())
	firesAt := (atMS + step - 1) / step * step
	return time.Duration(max(0, firesAt-nowMS)) * time.Millisecond
}
