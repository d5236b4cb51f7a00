package oracle

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

const never = clock.Mono(1<<63 - 1)

// millis converts milliseconds to a duration, clamping the result so that it cannot overflow.
func millis(ms int64) time.Duration {
	return time.Duration(max(0, min(ms, 1<<40))) * time.Millisecond
}

// msCeil rounds t up to a whole millisecond: the first one whose timestamps are all at or above t.
func msCeil(t base.Timestamp) int64 {
	ms := t.Millis()
	if t.Logical() > 0 {
		ms++
	}
	return ms
}

// slewedClock is the oracle's clock. It read us microseconds at the monotonic time at, and advances
// with monotonic time from there. As in NTP, it corrects an offset by slewing: it runs slightly
// slower or faster until the offset is gone. It never goes backward.
type slewedClock struct {
	us int64
	at clock.Mono
	// offset is how far the clock is ahead of the median wall clock, and is negative if it is
	// behind. Slewing reduces it to zero.
	offset time.Duration
	slew   int64 // rate adjustment while slewing, in parts per thousand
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

// advance brings p.us and p.offset up to date with now. Any fraction of a microsecond carries over
// to the next call.
func (p *slewedClock) advance(now clock.Mono) {
	advanced, corrected := p.elapsed(now)
	p.us += advanced.Microseconds()
	p.offset -= corrected
	p.at = now.Add(-(advanced % time.Microsecond))
}

// slewToward makes p approach the median wall clock gradually. ahead is how far p is currently
// ahead of the median.
func (p *slewedClock) slewToward(ahead time.Duration, now clock.Mono) {
	p.advance(now)
	p.offset = ahead
}

// raiseTo steps p forward to ms, unless it is already there. It returns the size of the step, and
// adds it to the offset so that slewing undoes it over time.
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

// micros converts microseconds to a duration, clamping the result so that it cannot overflow.
func micros(us int64) time.Duration {
	const maxMicros = int64(never) / 4000
	return time.Duration(max(-maxMicros, min(us, maxMicros))) * time.Microsecond
}

// round is a sampling round, in which the oracle polls the wall clock of each voter of the system
// range once.
type round struct {
	voters []base.NodeID // in ascending order
	clocks []sample      // one sample per voter, in the same order
	open   bool
	since  clock.Mono
	next   clock.Mono // when the next round starts
	// maxDelay is the slowest response time in the last round. Network delay can have made the
	// median too low by at most this much.
	maxDelay time.Duration
}

type sample struct {
	responded bool
	failed    bool // the call failed, so no response will arrive in this round
	wallMS    int64
	at        clock.Mono
	ahead     time.Duration // offset from the median in the last successful round; positive if ahead
	known     bool          // whether ahead is valid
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

// add records a voter's wall clock, replacing any earlier sample from that voter in this round.
func (r *round) add(node base.NodeID, wallMS int64, now clock.Mono) {
	i, ok := slices.BinarySearch(r.voters, node)
	if !ok || !r.open {
		return
	}
	s := &r.clocks[i]
	s.responded, s.at = true, now
	s.wallMS = max(0, min(wallMS, base.MaxTimestamp.Millis()))
}

// fail records that the clock request sent to a voter at sentAt has failed. It ignores requests
// from earlier rounds.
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

// complete reports whether the round can end early: every voter has either responded or failed, and
// a quorum has responded. Without a quorum, the round stays open until it times out. Otherwise the
// oracle would poll unreachable voters in a tight loop.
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

// estimate extrapolates the sample to the voter's wall clock at now, in microseconds.
func (s *sample) estimate(now clock.Mono) int64 {
	return s.wallMS*1000 + now.Sub(s.at).Microseconds()
}

// median returns the lower median of the voters' wall clocks at now, in microseconds. It also
// records each voter's offset from the median. ok is false if no quorum has responded.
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

// openRound starts a sampling round if one is due, and reports whether it did.
func (o *Oracle) openRound() bool {
	if o.round.open || o.now < o.round.next || len(o.round.voters) == 0 {
		return false
	}
	o.round.begin(o.now, o.opt.SampleEvery)
	return true
}

// finishRound ends the sampling round once it is complete or has timed out. The first successful
// round of a term anchors oracle time, that is, sets it to the median. Later rounds correct it.
// finishRound returns the node that should take over leadership, or 0.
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

// minStep is the smallest lag from network delay that the oracle corrects with a forward step. It
// corrects a smaller lag by slewing.
const minStep = 10 * time.Millisecond

// correct adjusts oracle time toward the median wall clock us. If oracle time is ahead, it runs
// slower until it no longer is. If it is behind, it runs slightly faster, but never passes the
// median.
//
// Oracle time steps forward in two cases. The first is to recover the lag that network delay caused
// when the time was last set. The second is when StepRounds consecutive rounds, which then run back
// to back, find it behind by more than the maximum clock offset.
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
	o.proposed = o.bound // the bound in flight is too low after the step, so allow a new proposal
	o.counters.Steps++
	o.counters.SteppedBy += by
	o.emit(Event{Kind: SteppedForward, By: by})
}

// chooseTransferTarget returns the voter that should take over leadership because this node's wall
// clock is wrong, or 0. If this node's clock is outside the maximum offset, it picks the voter
// whose clock is closest to the median, provided that clock is within the maximum offset.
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
