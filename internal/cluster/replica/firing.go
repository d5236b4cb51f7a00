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
	o       *orderer
	pending []int64        // ms of the first pending event of each partition; 0: it has none; nil: not looked up yet
	nextDue int64          // the least of them; 0: nothing is pending
	wanted  bool           // a timestamp is wanted for an advance
	asked   bool           // it has been asked for
	last    clock.Mono     // when the last advance was appended
	reach   base.Timestamp // the time of that advance; it is under way while the range's clock is below
	beyond  int64          // ms of the first pending event above reach; 0: there is none; -1: not looked up yet
	leadMS  int64          // how far ahead of the oracle the next advance brings the clock
	began   clock.Mono     // when the timer rang for the advance that is being timed
	timed   base.Timestamp // the time of that advance; 0: it is not appended yet
	passed  clock.Mono     // by then, the oracle has surely passed the range's clock
}

const (
	firstLeadMS = 10
	// MaxLeadMS bounds how far the clock of a range is ahead of the oracle.
	MaxLeadMS = 50
)

// applied fits the lead to the time that an advance took, once the range's clock has reached it.
func (f *firing) applied(now clock.Mono, reached base.Timestamp) {
	if f.timed != 0 && f.timed <= reached {
		f.leadMS = min(max(2*now.Sub(f.began).Milliseconds()+2, f.leadMS-1), MaxLeadMS)
		f.timed = 0
	}
}

// pause returns how long to wait from one advance to the next: half of the lead. So the next one
// finds the last one applied, unless saves are slow. Then it follows nevertheless, because it may
// still share the next save. If saves hang, the pauses become longer.
func (f *firing) pause() time.Duration {
	pause := milliseconds(f.leadMS) / 2
	if f.timed != 0 {
		pause = max(pause, f.last.Sub(f.began)/16)
	}
	return pause
}

// wake returns when to ask for the time, to bring the range's clock past the first pending event.
func (f *firing) wake() clock.Mono {
	due := f.unreached()
	if f.o.r.holds() || f.o.splitting() || due == 0 || f.wanted || f.asked || f.o.asks.retryAt != 0 {
		return 0
	}
	at := clock.Mono(1) // no oracle time is known yet: ask for it at once
	if ms, received, ok := f.o.r.env.OracleAnchor(); ok {
		at = received.Add(until(ms, due, f.o.r.opts.Dispatch.TimerResolution) - milliseconds(f.leadMS))
	}
	return max(at, f.last.Add(f.pause()), 1)
}

// unreached returns when the first pending event falls due that no advance under way reaches, in ms
// since 1970. It returns 0 if there is none, and -1 if that is not looked up yet.
func (f *firing) unreached() int64 {
	if f.reach > f.o.r.state.Clock {
		return f.beyond
	}
	return f.nextDue
}

// ring has the oracle asked for the time if the timer for the next advance has rung.
func (f *firing) ring(now clock.Mono) {
	rung := func() bool {
		at := f.wake()
		return at != 0 && at <= now
	}
	if rung() && f.unreached() < 0 {
		if err := f.lookBeyond(); err != nil {
			f.o.unreadable(err)
			return
		}
	}
	if rung() {
		f.wanted = true
		if f.timed == 0 {
			f.began = now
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
	if due := f.unreached(); due == 0 || t.Millis() < due {
		return // the timer is set anew from the oracle time just seen
	}
	before := f.reach
	f.last, f.reach, f.beyond, f.passed = now, t, -1, now.Add(milliseconds(f.leadMS+1))
	if f.timed == 0 {
		f.timed = t
	}
	f.o.order(command.Header{Kind: command.KindAdvance, Time: t}, nil, 0, func(_ command.Result, err error) {
		if err != nil { // it was not appended
			f.reach, f.timed = before, 0
		}
	})
}

// comes notes that a partition has a pending event; dueMS is 0 if there is none.
func (f *firing) comes(p base.PartitionID, dueMS int64) {
	if dueMS == 0 || f.pending == nil {
		return
	}
	first := &f.pending[p.Partition-f.o.r.partitions[0].Partition]
	*first, f.nextDue = earlier(*first, dueMS), earlier(f.nextDue, dueMS)
	if dueMS > f.reach.Millis() {
		f.beyond = earlier(f.beyond, dueMS)
	}
}

// earlier returns the earlier of two times, of which 0 means never.
func earlier(a, b int64) int64 {
	if a == 0 || b != 0 && b < a {
		return b
	}
	return a
}

// lookForDue finds the partitions whose first pending event has fallen due, and seeks their next
// ones.
func (f *firing) lookForDue() error {
	clockMS := f.o.r.state.Clock.Millis()
	if f.pending == nil {
		f.pending = slices.Repeat([]int64{-1}, len(f.o.r.partitions)) // as if all had fallen due
	} else if f.nextDue == 0 || clockMS < f.nextDue {
		return nil
	}
	f.nextDue = 0
	for i, first := range f.pending {
		if first != 0 && first <= clockMS {
			p := f.o.r.partitions[i]
			due, ok, err := timeline.NextDue(f.o.r.opts.Engine, p, clockMS)
			if err != nil {
				return err
			}
			if !ok {
				due = 0
			}
			f.pending[i], first = due, due
			f.o.events.Raised(p)
		}
		f.nextDue = earlier(f.nextDue, first)
	}
	return nil
}

// lookBeyond finds the first pending event above the reach of the advances under way.
func (f *firing) lookBeyond() error {
	reachMS := f.reach.Millis()
	f.beyond = 0
	for i, first := range f.pending {
		if first != 0 && first <= reachMS {
			due, ok, err := timeline.NextDue(f.o.r.opts.Engine, f.o.r.partitions[i], reachMS)
			if err != nil {
				return err
			}
			if !ok {
				due = 0
			}
			first = due
		}
		f.beyond = earlier(f.beyond, first)
	}
	return nil
}

// until returns how long after nowMS a timer for atMS rings. Both are times of the oracle, in ms
// since 1970. Timers ring at multiples of the resolution, so those of many ranges ring together,
// and none early. The longest pause is about a day, so that a time far off, or long past, does not
// overflow the clock.
func until(nowMS, atMS int64, resolution time.Duration) time.Duration {
	step := max(1, resolution.Milliseconds())
	atMS = min(atMS, nowMS+(24*time.Hour).Milliseconds())
	rings := (atMS + step - 1) / step * step
	return time.Duration(max(0, rings-nowMS)) * time.Millisecond
}
