// Package oracle implements the timestamp oracle, the single source of timestamps in a cluster
// (rules T1–T4 in docs/internals/design.md). Each node has one Oracle, which is called by the
// worker that owns the system range. The Oracle is active only while the node leads that range.
//
// Oracle time is the median of the wall clocks of the system range's voters. The oracle sets
// ("anchors") its time to that median after an election, and corrects it periodically. To keep
// timestamps increasing across failovers, the oracle issues timestamps only below an upper bound
// that the system range has persisted. The bound is at most one election timeout ahead of oracle
// time. This distance is called the window. Slow commits extend it by up to four seconds.
//
// The package is a pure state machine with no knowledge of leases, messages or logs. The caller
// passes in monotonic time, polls the voters' wall clocks and proposes the bound. Before the caller
// uses a timestamp from Issue, it must confirm that this node still leads the system range (T1). It
// can check the leader lease, or complete a quorum round that began after the request arrived.
//
// Call Tick at the time that NextWake returns, and after every call that reports something to the
// oracle. Execute the Effects that Tick returns. Any call can change NextWake.
package oracle

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// MaxBatch is the maximum number of timestamps that one call of Issue can return. It equals the
// number of distinct timestamps in one millisecond.
const MaxBatch = 1 << base.LogicalBits

// DefaultMaxClockOffset is the default of Options.MaxClockOffsetMS.
const DefaultMaxClockOffset = 500 * time.Millisecond

// Options are the settings of an Oracle. Zero fields get their defaults. Election must be the
// same on all nodes.
type Options struct {
	// MaxClockOffsetMS is the maximum error that is tolerated in the wall clock of a healthy node,
	// in milliseconds. The default is 500.
	MaxClockOffsetMS int64
	// Election is the election timeout. It must be a whole number of milliseconds, and at least 2
	// ms. The default is 1 s. The oracle uses it for three things:
	//   - The persisted upper bound on timestamps lies this far ahead of the oracle's time. This
	//     distance is called the window. Slow commits extend it.
	//   - A new leader waits at most this long, plus that extension, for its time to pass the
	//     previous leader's bound.
	//   - A poll of the voters' clocks times out after this long.
	Election time.Duration
	// SampleEvery is how often the oracle polls the voters' wall clocks, once it has set its
	// initial time. The default is 1 s.
	SampleEvery time.Duration
	// SlewPerMille limits how fast the oracle corrects its time. During a correction, the oracle's
	// time runs slower or faster than monotonic time by at most this many parts per thousand. The
	// default is 1.
	SlewPerMille int
	// StepRounds controls when the oracle's time jumps forward instead of being corrected
	// gradually. The oracle regularly compares its time with the median of the voters' clocks. It
	// jumps if it is more than MaxClockOffsetMS behind in this many consecutive comparisons. The
	// default is 3.
	StepRounds int
}

func (o *Options) setDefaults() {
	if o.MaxClockOffsetMS == 0 {
		o.MaxClockOffsetMS = DefaultMaxClockOffset.Milliseconds()
	}
	if o.Election == 0 {
		o.Election = time.Second
	}
	if o.SampleEvery == 0 {
		o.SampleEvery = time.Second
	}
	if o.SlewPerMille == 0 {
		o.SlewPerMille = 1
	}
	if o.StepRounds == 0 {
		o.StepRounds = 3
	}
}

// Validate returns an error if the options are invalid.
func (o Options) Validate() error {
	o.setDefaults()
	switch {
	case o.MaxClockOffsetMS < 0:
		return fault.New(fault.Invalid, "the maximum clock offset must not be negative, got %d ms", o.MaxClockOffsetMS)
	case o.Election < 2*time.Millisecond || o.Election%time.Millisecond != 0:
		return fault.New(fault.Invalid,
			"the election timeout must be a whole number of milliseconds and at least 2 ms, got %v", o.Election)
	case o.SampleEvery < time.Millisecond:
		return fault.New(fault.Invalid, "the clock sampling interval must be at least 1 ms, got %v", o.SampleEvery)
	case o.SlewPerMille < 0 || o.SlewPerMille > 100:
		return fault.New(fault.Invalid, "the timestamp oracle's slew rate must be between 0 and 100 per mille, got %d",
			o.SlewPerMille)
	case o.StepRounds < 0:
		return fault.New(fault.Invalid, "the timestamp oracle's StepRounds option (clock sampling rounds before a "+
			"time jump) must not be negative, got %d", o.StepRounds)
	}
	return nil
}

// Effects lists the actions that the caller must perform after a Tick.
type Effects struct {
	// Sample, if true, asks the caller to read the wall clocks of all voters, including this node.
	// The caller passes each response to Oracle.Sampled, and each failure to Oracle.Failed. It must
	// drop any response that took longer than one election timeout.
	Sample bool
	// Bound, if not 0, is a new upper bound on timestamps. The caller must propose it in a SetBound
	// command. If the proposal is lost, the oracle asks again.
	Bound base.Timestamp
	// Transfer, if not 0, asks the caller to transfer leadership of the system range to that node.
	// The oracle asks for this when the local wall clock is off by more than the maximum clock
	// offset. The chosen node's clock is within that limit. The oracle asks at most once per term.
	Transfer base.NodeID
	// Events lists notable things that the oracle has done or observed, for logs and metrics. The
	// caller owns the slice.
	Events []Event
}

// Oracle issues timestamps. It is not safe for concurrent use.
type Oracle struct {
	opt      Options
	windowMS int64 // Options.Election in milliseconds

	term     uint64 // 0 if this node does not lead the system range
	self     base.NodeID
	now      clock.Mono // the latest monotonic time that a caller has passed
	time     slewedClock
	anchored bool
	round    round
	// maxLag bounds the error from network delay. That delay has put the oracle's time at most this
	// far behind the median of the voters' clocks.
	maxLag            time.Duration
	roundsBehind      int // consecutive clock polls that found the oracle's time too far behind
	transferRequested bool
	skips             recentSkips

	ready   bool
	readyAt clock.Mono     // when this node applied the first entry of its term
	jumpAt  clock.Mono     // by then, the previous leader's time would have reached its bound
	floor   base.Timestamp // earlier leaders may have issued any timestamp below this one
	waiting bool           // the WaitingForBound event has been emitted in this term
	serving bool           // the oracle may issue timestamps

	bound      base.Timestamp // persisted upper bound, which is higher than every timestamp issued so far
	proposed   base.Timestamp // highest bound that this leader has proposed since its time last jumped
	proposedAt clock.Mono
	latest     base.Timestamp // highest timestamp that this node has issued, in any term
	extension  extension

	retiringUntil clock.Mono // until this time, the oracle keeps its upper bound close to its current time; see Retire

	counters Counters
	events   []Event
}

// New returns an idle oracle. The options must be valid.
func New(o Options) *Oracle {
	o.setDefaults()
	return &Oracle{opt: o, windowMS: o.Election.Milliseconds()}
}

// Lead notifies the oracle that this node has become leader of the system range. Call it before the
// node applies the first entry of its term. Lead makes its own copy of the voters slice.
func (o *Oracle) Lead(term uint64, self base.NodeID, voters []base.NodeID, now clock.Mono) {
	o.StepDown()
	o.observe(now)
	o.term, o.self = term, self
	o.time = slewedClock{slew: int64(o.opt.SlewPerMille)}
	o.round = round{next: o.now}
	o.SetVoters(voters)
}

// SetVoters changes the voters of the system range.
func (o *Oracle) SetVoters(voters []base.NodeID) { o.round.setVoters(voters) }

// Ready tells the oracle that this leader has applied the first entry of its term. The argument
// `bound` is the persisted upper bound on timestamps. Earlier leaders issued only timestamps below
// it.
func (o *Oracle) Ready(bound base.Timestamp, now clock.Mono) {
	if o.term == 0 || o.ready {
		return
	}
	o.observe(now)
	o.ready, o.readyAt = true, o.now
	o.bound, o.floor = bound, max(bound, o.latest+1)
	o.proposed = bound
	o.jumpAt = o.now.Add(o.opt.Election + extensionOf(bound))
	o.extension = extension{}
}

// StepDown notifies the oracle that this node no longer leads the system range. Call it before the
// node applies an entry of a later term.
func (o *Oracle) StepDown() {
	o.term = 0
	o.ready, o.waiting, o.serving, o.anchored, o.transferRequested = false, false, false, false, false
	o.roundsBehind, o.retiringUntil, o.events = 0, 0, nil
	o.round = round{}
	o.skips = recentSkips{}
}

// Sampled gives the oracle a reading of a voter's wall clock. The argument `now` is when the
// response arrived. The oracle treats the reading as if it had been taken at that moment, and
// ignores the network delay. The oracle's time can therefore lag behind the true time, but the
// delay never puts it ahead.
func (o *Oracle) Sampled(node base.NodeID, wallMS int64, now clock.Mono) {
	o.observe(now)
	if o.term != 0 {
		o.round.add(node, wallMS, o.now)
	}
}

// Failed tells the oracle that a request to read a voter's wall clock has failed. The argument
// sentAt is when the request was sent. The oracle stops waiting for that voter in the current poll,
// and asks it again in the next poll.
func (o *Oracle) Failed(node base.NodeID, sentAt, now clock.Mono) {
	o.observe(now)
	if o.term != 0 {
		o.round.fail(node, sentAt)
	}
}

// BoundApplied tells the oracle that this node has applied a SetBound command from the current
// term. Do not call it as soon as the command commits. Wait until it is applied, because the next
// leader reads the bound from the applied state.
func (o *Oracle) BoundApplied(b base.Timestamp, now clock.Mono) {
	o.observe(now)
	if o.ready {
		o.bound = max(o.bound, b)
		o.extension.applied(b, o.now, o.opt.Election)
	}
}

// Tick advances the oracle to now and returns the actions that the caller must perform.
func (o *Oracle) Tick(now clock.Mono) Effects {
	o.observe(now)
	var e Effects
	if o.term == 0 {
		return e
	}
	e.Transfer = o.finishRound()
	e.Sample = o.openRound()
	o.endWait()
	e.Bound = o.renewBound()
	e.Events, o.events = o.events, nil
	return e
}

// endWait decides when a new leader's oracle can start issuing timestamps. Its time must first
// reach o.floor, the previous leader's upper bound on timestamps. The wait lasts at most as long
// as that leader's window, including its extension, starting when this leader applied the first
// entry of its term. After that, the oracle's time jumps forward to o.floor.
//
// The jump is safe. The previous leader kept its bound at most that window ahead of its own time.
// If it were still running, its time would have reached the bound by now. The jump therefore never
// makes an event fire early, and the wait delays events by at most that window.
func (o *Oracle) endWait() {
	if o.serving || !o.ready || !o.anchored {
		return
	}
	if ahead := msCeil(o.floor) - o.time.ms(o.now); ahead > 0 {
		if o.now < o.jumpAt {
			if !o.waiting {
				o.waiting = true
				o.emit(Event{Kind: WaitingForBound, By: millis(ahead)})
			}
			return
		}
		jump := o.time.raiseTo(msCeil(o.floor), o.now)
		// forget the pending proposal, whose bound is too low after the jump, so that a new one is
		// made
		o.proposed = o.bound
		o.counters.Continued++
		o.emit(Event{Kind: ContinuedFromBound, By: jump})
	}
	if o.bound != 0 {
		o.skips.add(o.time.ms(o.now)-o.floor.Millis(), o.now)
	}
	o.serving = true
	o.emit(Event{Kind: Serving, By: o.now.Sub(o.readyAt)})
}

// Retire prepares the oracle for a transfer of leadership. The next leader cannot issue timestamps
// until its time passes the persisted upper bound. Retire shortens that wait. For the next election
// timeout, new bounds lie only a tenth as far ahead of the oracle's time as usual. An extension
// stays, because the oracle could issue no timestamps without it.
//
// Retire returns true once the current bound is that close. Call it repeatedly until it does.
func (o *Oracle) Retire(now clock.Mono) (near bool) {
	o.observe(now)
	o.retiringUntil = o.now.Add(o.opt.Election)
	return !o.serving || o.bound.Millis()-o.time.ms(o.now) <= o.aheadMS()
}

// aheadMS returns the distance between the oracle's current time and the next upper bound on
// timestamps that it proposes, in milliseconds.
func (o *Oracle) aheadMS() int64 { return o.unextendedMS() + o.extension.ms }

// unextendedMS returns the part of aheadMS that does not depend on the speed of commits.
func (o *Oracle) unextendedMS() int64 {
	if o.now < o.retiringUntil {
		return max(o.windowMS/10, 1)
	}
	return o.windowMS
}

// renewBound returns the next upper bound on timestamps to propose, or 0 if none is needed yet. A
// new bound normally lies one election timeout ahead of the oracle's time. The oracle renews it
// when half of that time has passed, so that Issue rarely has to wait for replication.
func (o *Oracle) renewBound() base.Timestamp {
	if o.renewAt() > o.now {
		return 0
	}
	ms := min(o.time.ms(o.now)+o.aheadMS(), base.MaxTimestamp.Millis())
	if o.proposed > o.bound {
		o.counters.BoundRetries++
		o.emit(Event{Kind: BoundRetried, By: o.now.Sub(o.proposedAt)})
	}
	// If the window has shrunk, the oracle repeats its highest proposal. A lower one could not be
	// timed, because the earlier proposal would seem to complete it.
	if bound := o.extension.bound(ms); bound > o.proposed {
		o.proposed = bound
		o.extension.proposed(bound, o.now)
	}
	o.proposedAt = o.now
	return o.proposed
}

// renewAt returns when renewBound will next propose a bound.
func (o *Oracle) renewAt() clock.Mono {
	if !o.ready || !o.anchored || o.bound >= base.TimestampAt(base.MaxTimestamp.Millis()) {
		return never
	}
	at := o.now
	reserveMS := o.unextendedMS()/2 + o.extension.ms
	if wait := o.bound.Millis() - reserveMS - o.time.ms(o.now); wait > 0 {
		at = o.now.Add(millis(wait))
	}
	if o.proposed > o.bound {
		at = max(at, o.proposedAt.Add(o.opt.Election/4))
	}
	return at
}

// Issue allocates n consecutive timestamps and returns the first. They are higher than all
// timestamps issued before, in any term, and lower than the persisted upper bound. Issue fails with
// fault.Unavailable if the oracle cannot issue timestamps at the moment, and with fault.Invalid if
// n is not between 1 and MaxBatch.
func (o *Oracle) Issue(n int, now clock.Mono) (base.Timestamp, error) {
	o.observe(now)
	if n < 1 || n > MaxBatch {
		return 0, fault.New(fault.Invalid, "cannot issue %d timestamps at once: the count must be between 1 and %d",
			n, MaxBatch)
	}
	if err := o.Unavailable(); err != nil {
		return 0, err
	}
	first := max(o.latest+1, o.floor, base.TimestampAt(o.time.ms(o.now)))
	if first+base.Timestamp(n) > o.bound {
		o.counters.BoundStalls++
		return 0, fault.New(fault.Unavailable,
			"the timestamp oracle cannot issue timestamps until it has persisted a new upper bound for them").
			WithRemedy(
				"retry; if the error persists, the system range cannot commit writes: run `almanac cluster status`")
	}
	o.latest = first + base.Timestamp(n) - 1
	o.counters.Issued += uint64(n)
	return first, nil
}

// Unavailable returns an error that explains why the oracle cannot issue timestamps yet, or nil if
// it can.
func (o *Oracle) Unavailable() error {
	switch o.Phase() {
	case Idle:
		return fault.New(fault.Unavailable, "the timestamp oracle does not run on this node").
			WithRemedy("send the request to the leader of the system range")
	case Anchoring:
		return fault.New(fault.Unavailable,
			"the timestamp oracle is still setting its time: %d of %d voters have reported their clocks",
			o.round.responses(), len(o.round.voters)).WithRemedy("retry within an election timeout")
	case Starting:
		return fault.New(fault.Unavailable,
			"the timestamp oracle is starting: its node has just become the leader, and has not yet applied the "+
				"first log entry of its term").
			WithRemedy("retry; if the error persists, the system range has lost its quorum")
	case Waiting:
		return fault.New(fault.Unavailable,
			"the timestamp oracle is waiting for its time to pass the highest timestamp that the previous leader may "+
				"have issued").
			WithRemedy("retry within a few seconds")
	}
	return nil
}

// Latest returns a timestamp that separates the past from the future. No timestamp issued so far,
// in any term, is higher. Every timestamp issued later will be higher. Latest returns 0 if the
// oracle does not know such a value yet.
func (o *Oracle) Latest() base.Timestamp {
	if !o.ready {
		return 0
	}
	return max(o.latest, o.floor-1)
}

// NextWake returns the time at which the caller must next call Tick, at the latest. A result of 0
// means that no call is needed. A result at or before `now` means that the call is due immediately.
func (o *Oracle) NextWake(now clock.Mono) clock.Mono {
	o.observe(now)
	if o.term == 0 {
		return 0
	}
	at := min(o.round.wakeAt(o.opt.Election), o.renewAt())
	if o.ready && o.anchored && !o.serving {
		passed := o.now.Add(millis(msCeil(o.floor) - o.time.ms(o.now)))
		at = min(at, max(o.now, min(passed, o.jumpAt)))
	}
	return at
}

func (o *Oracle) observe(now clock.Mono) { o.now = max(o.now, now) }
