package oracle

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

const never = clock.Mono(1<<63 - 1)

// millis converts milliseconds to a duration. It limits the result so that it cannot overflow.
func millis(ms int64) time.Duration {
	return time.Duration(max(0, min(ms, 1<<40))) * time.Millisecond
}

// msCeil returns the first millisecond in which all timestamps are at or above t.
func msCeil(t base.Timestamp) int64 {
	ms := t.Millis()
	if t.Logical() > 0 {
		ms++
	}
	return ms
}

// slewedClock is oracle time: a number of microseconds at an instant of monotonic time. It advances
// with monotonic time, but slightly slower or faster until debt is gone. It never goes back.
type slewedClock struct {
	us     int64
	at     clock.Mono
	offset time.Duration // how far oracle time is ahead of the median, at the last measurement; negative if behind
	slew   int64         // change of speed in thousandths
}

func (p *slewedClock) elapsed(now clock.Mono) (advanced, corrected time.Duration) {
	d := max(0, now.Sub(p.at))
	corrected = min(d/1000*time.Duration(p.slew), p.offset.Abs())
	if p.offset < 0 {
		corrected = -corrected
	}
	return d - corrected, corrected
}

func (p *slewedClock) read(now clock.Mono) int64 {
	advanced, _ := p.elapsed(now)
	return p.us + advanced.Microseconds()
}

func (p *slewedClock) ms(now clock.Mono) int64 {
	return min(p.read(now)/1000, base.MaxTimestamp.Millis())
}

// advance adds the time since p.at to p.us. It keeps fractions of a microsecond for later.
func (p *slewedClock) advance(now clock.Mono) {
	advanced, corrected := p.elapsed(now)
	p.us += advanced.Microseconds()
	p.offset -= corrected
	p.at = now.Add(-(advanced % time.Microsecond))
}

// slewToward makes p approach the median gradually. ahead is how far p is ahead of it.
func (p *slewedClock) slewToward(ahead time.Duration, now clock.Mono) {
	p.advance(now)
	p.offset = ahead
}

// raiseTo moves p forward to ms, never back. It returns the distance, which also becomes debt.
func (p *slewedClock) raiseTo(ms int64, now clock.Mono) time.Duration {
	p.advance(now)
	gain := max(0, ms*1000-p.us)
	if gain == 0 {
		return 0
	}
	p.us, p.at = p.us+gain, now
	p.offset += micros(gain)
	return micros(gain)
}

// micros converts microseconds to a duration. It limits the result so that it cannot overflow.
func micros(us int64) time.Duration {
	const maxMicros = int64(never) / 4000
	return time.Duration(max(-maxMicros, min(us, maxMicros))) * time.Microsecond
}

// round collects the wall clocks of all voters once.
type round struct {
	voters   []base.NodeID // in ascending order
	clocks   []sample      // of the voters, in the same order
	open     bool
	since    clock.Mono
	next     clock.Mono    // when the next round starts
	maxDelay time.Duration // how far the last median may be behind, because answers travelled
}

type sample struct {
	responded bool
	failed    bool // the voter will not answer in this round
	wallMS    int64
	at        clock.Mono
	ahead     time.Duration // how far the voter's clock was ahead of the median in the last round that had both
	known     bool          // ahead is set
}

func (r *round) setVoters(voters []base.NodeID) {
	voters = slices.Clone(voters)
	slices.Sort(voters)
	voters = slices.Compact(voters)
	clocks := make([]sample, len(voters))
	for i, v := range voters {
		if j, ok := slices.BinarySearch(r.voters, v); ok {
			clocks[i] = r.clocks[j]
		}
	}
	r.voters, r.clocks = voters, clocks
}

// add records a voter's wall clock. It replaces an earlier one of the same round.
func (r *round) add(node base.NodeID, wallMS int64, now clock.Mono) {
	i, ok := slices.BinarySearch(r.voters, node)
	if !ok || !r.open {
		return
	}
	s := &r.clocks[i]
	s.responded, s.at = true, now
	s.wallMS = max(0, min(wallMS, base.MaxTimestamp.Millis()))
}

// fail records that a voter will not answer a question that was asked at asked. It ignores
// questions of earlier rounds.
func (r *round) fail(node base.NodeID, sentAt clock.Mono) {
	if i, ok := slices.BinarySearch(r.voters, node); ok && r.open && sentAt >= r.since {
		r.clocks[i].failed = true
	}
}

func (r *round) responses() int {
	n := 0
	for i := range r.clocks {
		if r.clocks[i].responded {
			n++
		}
	}
	return n
}

func (r *round) begin(now clock.Mono, every time.Duration) {
	r.open, r.since, r.next = true, now, now.Add(every)
	for i := range r.clocks {
		r.clocks[i].responded, r.clocks[i].failed = false, false
	}
}

// complete says whether the round can end: every voter answered or will not, and a majority
// answered. Without a majority the round stays open until its time is over. Otherwise the
// oracle would ask unreachable voters again and again without a pause.
func (r *round) complete() bool {
	for i := range r.clocks {
		if s := &r.clocks[i]; !s.responded && !s.failed {
			return false
		}
	}
	return r.majority(r.responses())
}

func (r *round) majority(n int) bool { return n >= len(r.voters)/2+1 }

func (r *round) wakeAt(window time.Duration) clock.Mono {
	switch {
	case len(r.voters) == 0:
		return never
	case !r.open:
		return r.next
	case r.complete():
		return r.since
	}
	return r.since.Add(window)
}

// estimate returns the time that a voter's clock shows now, in microseconds.
func (s *sample) estimate(now clock.Mono) int64 {
	return s.wallMS*1000 + now.Sub(s.at).Microseconds()
}

// median returns the lower median of the voters' clocks now, in microseconds. It also records
// how far each voter is from it. ok is false without a majority.
func (r *round) median(now clock.Mono) (us int64, ok bool) {
	var estimates []int64
	r.maxDelay = 0
	for i := range r.clocks {
		if s := &r.clocks[i]; s.responded {
			estimates = append(estimates, s.estimate(now))
			r.maxDelay = max(r.maxDelay, s.at.Sub(r.since))
		}
	}
	if !r.majority(len(estimates)) {
		return 0, false
	}
	slices.Sort(estimates)
	us = estimates[(len(estimates)-1)/2]
	for i := range r.clocks {
		s := &r.clocks[i]
		s.known = s.responded
		if s.responded {
			s.ahead = micros(s.estimate(now) - us)
		}
	}
	return us, true
}

// openRound starts a round if it is time, and says whether it did.
func (o *Oracle) openRound() bool {
	if o.round.open || o.now < o.round.next || len(o.round.voters) == 0 {
		return false
	}
	o.round.begin(o.now, o.opt.SampleEvery)
	return true
}

// finishRound ends the round once it is complete or its time is over. It then anchors or steers
// oracle time. It returns the node that should take over leadership, or 0.
func (o *Oracle) finishRound() (transfer base.NodeID) {
	r := &o.round
	if !r.open || !r.complete() && o.now < r.since.Add(o.opt.Election) {
		return 0
	}
	r.open = false
	us, ok := r.median(o.now)
	if !ok {
		r.next = o.now
		o.counters.RoundsFailed++
		o.emit(Event{Kind: RoundFailed, Voters: r.responses()})
		return 0
	}
	o.counters.Rounds++
	if o.anchored {
		o.correct(us)
	} else {
		o.anchored = true
		o.time.us, o.time.at, o.time.offset = us, o.now, 0
		o.maxLag = o.round.maxDelay
		o.emit(Event{Kind: Anchored, Voters: r.responses()})
	}
	return o.chooseTransferTarget()
}

// minStep is how far behind oracle time must be to step forward. Running faster makes up for
// less.
const minStep = 10 * time.Millisecond

// correct compares oracle time with the median us. If oracle time is ahead, it runs slower
// until it is not. If it is behind, it runs slightly faster, but never passes the median. It
// steps forward by what it lost because answers travelled. It also does if more rounds, which
// follow at once, confirm that it is behind by more than the maximum offset.
func (o *Oracle) correct(us int64) {
	ahead := micros(o.time.read(o.now) - us)
	if lost := min(-ahead, o.maxLag); lost > minStep {
		o.step(lost)
		ahead += lost
	}
	o.maxLag = min(o.maxLag, o.round.maxDelay)
	o.time.slewToward(ahead, o.now)
	if ahead >= -o.maxOffset() {
		o.roundsBehind = 0
		return
	}
	o.roundsBehind++
	if o.roundsBehind < o.opt.StepRounds {
		o.round.next = o.now
		return
	}
	o.roundsBehind = 0
	o.maxLag = o.round.maxDelay
	o.step(-ahead)
}

// step moves oracle time forward.
func (o *Oracle) step(by time.Duration) {
	o.time.slewToward(0, o.now)
	o.time.us += by.Microseconds()
	o.proposed = o.bound // the bound under way is too low now
	o.counters.Steps++
	o.counters.SteppedBy += by
	o.emit(Event{Kind: SteppedForward, By: by})
}

// chooseTransferTarget returns the voter whose clock is nearest to the median, if this node's clock is
// outside the maximum offset and that voter's is inside. Otherwise it returns 0.
func (o *Oracle) chooseTransferTarget() base.NodeID {
	r := &o.round
	i, ok := slices.BinarySearch(r.voters, o.self)
	if o.transferRequested || !ok || !r.clocks[i].known || r.clocks[i].ahead.Abs() <= o.maxOffset() {
		return 0
	}
	best := -1
	for j, s := range r.clocks {
		if s.known && s.ahead.Abs() <= o.maxOffset() && (best < 0 || s.ahead.Abs() < r.clocks[best].ahead.Abs()) {
			best = j
		}
	}
	if best < 0 {
		return 0
	}
	o.transferRequested = true
	o.counters.Transfers++
	o.emit(Event{Kind: HandedOver, Node: r.voters[best], By: r.clocks[i].ahead})
	return r.voters[best]
}

func (o *Oracle) maxOffset() time.Duration { return millis(o.opt.MaxClockOffsetMS) }
