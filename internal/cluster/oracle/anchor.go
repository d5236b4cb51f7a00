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

// msCeil rounds t up to a whole millisecond, and returns it in milliseconds. No timestamp within
// that millisecond is below t.
func msCeil(t base.Timestamp) int64 {
	ms := t.Millis()
	if t.Logical() > 0 {
		ms++
	}
	return ms
}

// slewedClock is the timestamp oracle's clock. It stores one reading (`us`, in microseconds) and
// the monotonic time of that reading (`at`). From that reading, it advances at the pace of the
// monotonic clock.
//
// The clock never goes backward. Like NTP, it corrects an error by slewing: it runs slightly slower
// or faster until the error is gone.
type slewedClock struct {
	us int64
	at clock.Mono
	// offset is how far this clock is ahead of the median wall clock. A negative offset means that
	// this clock is behind. Slewing brings the offset to zero.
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

// advance updates the clock to the given monotonic time. It changes both the reading (p.us) and the
// error that is still to be corrected (p.offset). Any fraction of a microsecond carries over to the
// next call.
func (p *slewedClock) advance(now clock.Mono) {
	advanced, corrected := p.elapsed(now)
	p.us += advanced.Microseconds()
	p.offset -= corrected
	p.at = now.Add(-(advanced % time.Microsecond))
}

// slewToward adjusts the clock's rate, so that the clock gradually approaches the median of the
// voters' wall clocks. The argument `ahead` is the clock's current lead over that median.
func (p *slewedClock) slewToward(ahead time.Duration, now clock.Mono) {
	p.advance(now)
	p.offset = ahead
}

// raiseTo makes the clock jump forward to the time `ms`, unless it is already there or later. It
// returns the size of the jump. The jump is added to p.offset, so the clock then runs slightly
// slower until it has lost that time again.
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
	next   clock.Mono // when the next sampling round starts
	// maxDelay is the longest response time in the last successful round. Network delay makes
	// clock samples stale, so the median may be behind the voters' clocks by up to this much.
	maxDelay time.Duration
}

type sample struct {
	responded bool
	failed    bool // the call failed, so no response will arrive in this round
	wallMS    int64
	at        clock.Mono
	ahead     time.Duration // offset from the median in the last successful round; positive if ahead
	known     bool          // whether the field `ahead` has been set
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

// fail records that a request for a voter's wall clock has failed. It ignores the failure if the
// send time, sentAt, belongs to an earlier sampling round.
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

// complete reports whether the sampling round can end before its timeout. Every voter must have
// responded or failed, and a quorum must have responded. A round without a quorum stays open until
// it times out, so that the oracle does not poll unreachable voters in a tight loop.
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

// estimate extrapolates the sample to the given monotonic time, and returns the voter's wall clock
// at that time in microseconds.
func (s *sample) estimate(now clock.Mono) int64 {
	return s.wallMS*1000 + now.Sub(s.at).Microseconds()
}

// median returns the lower median of the voters' wall clocks at the given monotonic time, in
// microseconds. It also records each voter's offset from the median. ok is false if no quorum has
// responded.
func (r *round) median(now clock.Mono) (us int64, ok bool) {
	var estimates []int64
	var maxDelay time.Duration
	for i := range r.clocks {
		if s := &r.clocks[i]; s.responded {
			estimates = append(estimates, s.estimate(now))
			maxDelay = max(maxDelay, s.at.Sub(r.since))
		}
	}
	if !r.majority(len(estimates)) {
		return 0, false
	}
	r.maxDelay = maxDelay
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

// finishRound ends the clock sampling round if it is complete or has timed out. It returns the node
// that should take over leadership, or 0.
//
// The first successful round of a term sets the oracle's clock to the median of the voters' clocks.
// Later rounds only adjust the clock toward the median.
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

// minStep is the smallest lag that the oracle corrects by making its clock jump forward. It applies
// to lag caused by network delay. To correct a smaller lag, the clock runs slightly faster.
const minStep = 10 * time.Millisecond

// correct adjusts the oracle's clock toward `us`, the median of the voters' wall clocks in
// microseconds. If the oracle's clock is ahead, it runs slower until the median catches up. If it
// is behind, it runs slightly faster, but never passes the median.
//
// The oracle's clock jumps forward in two cases:
//   - It is behind because the samples that last set it were delayed by the network.
//   - It is behind by more than the maximum clock offset for StepRounds sampling rounds in a row.
//     These rounds run back to back, without the usual interval.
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

// Jump moves the oracle's clock forward to `ms` at once, unless it is already there. Unless the
// voters' wall clocks have made the same jump, the next sampling round finds the oracle ahead.
func (o *Oracle) Jump(ms int64, now clock.Mono) {
	o.observe(now)
	if o.time.raiseTo(ms, o.now) > 0 {
		o.time.slewToward(0, o.now)
		o.proposed = o.bound // as in step
	}
}

// step makes the oracle's clock jump forward by the given duration.
func (o *Oracle) step(by time.Duration) {
	o.time.slewToward(0, o.now)
	o.time.us += by.Microseconds()
	o.proposed = o.bound // the proposed upper bound on timestamps is now too low, so allow a new proposal
	o.skips.add(by.Milliseconds(), o.now)
	o.counters.Steps++
	o.counters.SteppedBy += by
	o.emit(Event{Kind: SteppedForward, By: by})
}

// chooseTransferTarget checks whether this node's wall clock is wrong. If so, it returns the voter
// that should take over leadership, and otherwise 0.
//
// Among the voters within the maximum clock offset, the one closest to the median is chosen. The
// result is 0 if there is no such voter, or if a transfer was already requested in this term.
func (o *Oracle) chooseTransferTarget() base.NodeID {
	r := &o.round
	i, ok := slices.BinarySearch(r.voters, o.self)
	if o.transferRequested || !ok || !o.skewed(r.clocks[i]) {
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

// skewed reports whether a voter's clock is wrong. A sample that waited in a queue looks like a
// clock that is behind, so only an offset that the round's delay cannot explain counts (O1).
func (o *Oracle) skewed(s sample) bool {
	return s.known && s.ahead.Abs() > o.maxOffset()+o.round.maxDelay
}

func (o *Oracle) maxOffset() time.Duration { return millis(o.opt.MaxClockOffsetMS) }
