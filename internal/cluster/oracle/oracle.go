// Package oracle issues timestamps (T1–T4). Each node has one Oracle, and the worker that owns
// the system range calls it. It is active while the node leads that range. The Oracle handles
// the anchor, corrections of its time, the persisted bound, and the order of timestamps.
//
// It does not know leases, messages or logs. The caller asks the voters for their wall clocks
// and proposes the bound. Before the caller uses a timestamp from Issue, it must check the
// system range's leader lease, or finish a quorum round that began after the request arrived
// (T1).
//
// Call Tick at NextWake and after every call that tells the oracle something, and do what it
// returns. NextWake changes with every call. The package is pure: callers pass monotonic time
// and wall clocks.
package oracle

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// MaxBatch is the largest number of timestamps from one call of Issue: those of one
// millisecond.
const MaxBatch = 1 << base.LogicalBits

// Options are the settings of an Oracle. Zero fields get their defaults. Election must be the
// same on all nodes.
type Options struct {
	// MaxClockOffsetMS is how far the wall clock of a healthy node may be off, in milliseconds.
	// The default is 500.
	MaxClockOffsetMS int64
	// Election is the election timeout, in whole milliseconds and at least 2. The bound is
	// persisted this far ahead, a new oracle waits this long for an old bound, and a round
	// stays open this long. The default is 1 s.
	Election time.Duration
	// SampleEvery is the time between rounds once the oracle has its anchor. The default is 1
	// s.
	SampleEvery time.Duration
	// SlewPerMille says how much slower or faster than monotonic time oracle time may run while
	// it is corrected, in thousandths. The default is 1.
	SlewPerMille int
	// StepRounds is the number of rounds in a row that must find oracle time behind by more than
	// MaxClockOffsetMS before it steps forward. The default is 3.
	StepRounds int
}

func (o *Options) setDefaults() {
	if o.MaxClockOffsetMS == 0 {
		o.MaxClockOffsetMS = 500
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
		return fault.New(fault.Invalid, "the maximum clock offset is negative")
	case o.Election < 2*time.Millisecond || o.Election%time.Millisecond != 0:
		return fault.New(fault.Invalid, "the election timeout %v is not a whole number of at least 2 ms", o.Election)
	case o.SampleEvery < time.Millisecond:
		return fault.New(fault.Invalid, "the clock sampling interval %v is below 1 ms", o.SampleEvery)
	case o.SlewPerMille < 0 || o.SlewPerMille > 100:
		return fault.New(fault.Invalid, "a slew of %d ‰ is not between 0 and 100", o.SlewPerMille)
	case o.StepRounds < 0:
		return fault.New(fault.Invalid, "the number of rounds before a step is negative")
	}
	return nil
}

// Effects tells the caller what to do.
type Effects struct {
	// Sample means: ask all voters, this node included, for their wall clocks. Report each
	// answer with Sampled, or with Failed if there will be none. Drop an answer that took
	// longer than one election timeout.
	Sample bool
	// Bound, if not 0, means: propose SetBound with it. The oracle asks again if the proposal
	// gets lost.
	Bound base.Timestamp
	// Transfer, if not 0, means: hand the leadership of the system range to this node. Its wall
	// clock is within the maximum offset, and this node's is not. The oracle asks for this at
	// most once in a term.
	Transfer base.NodeID
	// Events says what happened, for logs and metrics. The slice belongs to the caller.
	Events []Event
}

// Oracle issues timestamps. It is not safe for concurrent use.
type Oracle struct {
	opt      Options
	windowMS int64 // Options.Election in milliseconds

	term              uint64 // 0 if this node does not lead the system range
	self              base.NodeID
	now               clock.Mono // latest time that a caller passed
	time              slewedClock
	anchored          bool
	round             round
	maxLag            time.Duration // how far oracle time may be behind, because answers travelled when it was set
	roundsBehind      int           // number of rounds in a row in which oracle time was too far behind
	transferRequested bool

	ready   bool
	readyAt clock.Mono     // when this node applied the first entry of its term
	floor   base.Timestamp // earlier terms may have issued timestamps below this
	waiting bool           // oracle time has not passed the floor, and an event has said so
	serving bool           // the oracle may issue

	bound      base.Timestamp // persisted; all issued timestamps are below
	proposed   base.Timestamp
	proposedAt clock.Mono
	latest     base.Timestamp // highest timestamp that this node has issued, in any term

	retiringUntil clock.Mono // until this time the bound stays near oracle time, see Retire

	counters Counters
	events   []Event
}

// New returns an oracle that does not lead. The options must be valid.
func New(o Options) *Oracle {
	o.setDefaults()
	return &Oracle{opt: o, windowMS: o.Election.Milliseconds()}
}

// Lead says that this node became leader of the system range. Call it before the node applies
// the first entry of its term. Lead copies voters.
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

// Ready says that this leader has applied the first entry of its term. bound is the persisted
// bound. No earlier term issued a timestamp at or above it.
func (o *Oracle) Ready(bound base.Timestamp, now clock.Mono) {
	if o.term == 0 || o.ready {
		return
	}
	o.observe(now)
	o.ready, o.readyAt = true, o.now
	o.bound, o.floor = bound, max(bound, o.latest+1)
	o.proposed = bound
}

// StepDown says that this node no longer leads the system range. Call it before the node
// applies an entry of a later term.
func (o *Oracle) StepDown() {
	o.term = 0
	o.ready, o.waiting, o.serving, o.anchored, o.transferRequested = false, false, false, false, false
	o.roundsBehind, o.retiringUntil, o.events = 0, 0, nil
	o.round = round{}
}

// Sampled reports a voter's wall clock. It counts as the clock's time now, when the answer
// arrives. So a delay can make oracle time late, but never early.
func (o *Oracle) Sampled(node base.NodeID, wallMS int64, now clock.Mono) {
	o.observe(now)
	if o.term != 0 {
		o.round.add(node, wallMS, o.now)
	}
}

// Failed reports that a voter will not answer a question that was asked at asked, because the
// call failed. It may answer in the next round.
func (o *Oracle) Failed(node base.NodeID, sentAt, now clock.Mono) {
	o.observe(now)
	if o.term != 0 {
		o.round.fail(node, sentAt)
	}
}

// BoundApplied reports that this node has applied a SetBound of this term. A proposed or
// committed SetBound is not enough, because the next leader reads the bound from the applied
// state.
func (o *Oracle) BoundApplied(b base.Timestamp, now clock.Mono) {
	o.observe(now)
	if o.ready {
		o.bound = max(o.bound, b)
	}
}

// Tick advances the oracle to now and returns what to do.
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

// endWait lets the oracle issue timestamps once its time has passed the floor. It waits at most
// one window after the first entry of the term, and then continues from the floor. By then the
// earlier oracle, which persisted its bound at most one window ahead, would have reached it
// too. So the wait makes events late by at most one window, and continuing makes none early.
func (o *Oracle) endWait() {
	if o.serving || !o.ready || !o.anchored {
		return
	}
	if ahead := msCeil(o.floor) - o.time.ms(o.now); ahead > 0 {
		if o.now < o.readyAt.Add(o.opt.Election) && !plant.On(plant.OracleJumps) {
			if !o.waiting {
				o.waiting = true
				o.emit(Event{Kind: WaitingForBound, By: millis(ahead)})
			}
			return
		}
		jump := o.time.raiseTo(msCeil(o.floor), o.now)
		o.proposed = o.bound // the bound under way is too low now
		o.counters.Continued++
		o.emit(Event{Kind: ContinuedFromBound, By: jump})
	}
	o.serving = true
	o.emit(Event{Kind: Serving, By: o.now.Sub(o.readyAt)})
}

// Retire says that this node will soon hand over leadership. For one election timeout the
// oracle keeps the bound only a tenth of a window ahead, so that the next leader hardly has to
// wait. Retire returns whether the bound is that near. Call it until it is.
func (o *Oracle) Retire(now clock.Mono) (near bool) {
	o.observe(now)
	o.retiringUntil = o.now.Add(o.opt.Election)
	return !o.serving || o.bound.Millis()-o.time.ms(o.now) <= o.aheadMS()
}

// aheadMS returns how far the persisted bound is ahead of oracle time, in milliseconds.
func (o *Oracle) aheadMS() int64 {
	if o.now < o.retiringUntil {
		return max(o.windowMS/10, 1)
	}
	return o.windowMS
}

// renewBound returns the next bound to propose, or 0. The bound is one window ahead of oracle
// time. The oracle proposes it when half of the current window is used, so that issuing need
// not wait for the log.
func (o *Oracle) renewBound() base.Timestamp {
	if o.renewAt() > o.now {
		return 0
	}
	ms := min(o.time.ms(o.now)+o.aheadMS(), base.MaxTimestamp.Millis())
	if o.proposed > o.bound {
		o.counters.BoundRetries++
		o.emit(Event{Kind: BoundRetried, By: o.now.Sub(o.proposedAt)})
	}
	o.proposed, o.proposedAt = base.TimestampAt(ms), o.now
	return o.proposed
}

// renewAt returns when renewBound will next propose a bound.
func (o *Oracle) renewAt() clock.Mono {
	if !o.ready || !o.anchored || o.bound >= base.TimestampAt(base.MaxTimestamp.Millis()) {
		return never
	}
	at := o.now
	if wait := o.bound.Millis() - o.aheadMS()/2 - o.time.ms(o.now); wait > 0 {
		at = o.now.Add(millis(wait))
	}
	if o.proposed > o.bound {
		at = max(at, o.proposedAt.Add(o.opt.Election/4))
	}
	return at
}

// Issue returns the first of n consecutive timestamps. They are above all timestamps that this
// or any earlier term has issued, and below the persisted bound. Issue fails with
// fault.Unavailable, and says why, if the oracle cannot issue now. It fails with fault.Invalid
// if n is not in 1 … MaxBatch.
func (o *Oracle) Issue(n int, now clock.Mono) (base.Timestamp, error) {
	o.observe(now)
	if n < 1 || n > MaxBatch {
		return 0, fault.New(fault.Invalid, "%d timestamps were asked for, not 1 to %d", n, MaxBatch)
	}
	if err := o.Unavailable(); err != nil {
		return 0, err
	}
	first := max(o.latest+1, o.floor, base.TimestampAt(o.time.ms(o.now)))
	if first+base.Timestamp(n) > o.bound {
		o.counters.BoundStalls++
		return 0, fault.New(fault.Unavailable, "the oracle's bound is not yet persisted").
			WithRemedy("retry; if it lasts, the system range cannot commit: see cluster status")
	}
	o.latest = first + base.Timestamp(n) - 1
	o.counters.Issued += uint64(n)
	return first, nil
}

// Unavailable returns why the oracle cannot issue timestamps yet, or nil if it can.
func (o *Oracle) Unavailable() error {
	switch o.Phase() {
	case Idle:
		return fault.New(fault.Unavailable, "the oracle is not on this node").
			WithRemedy("ask the leader of the system range")
	case Anchoring:
		return fault.New(fault.Unavailable, "the oracle is anchoring: %d of %d voters told their clocks",
			o.round.responses(), len(o.round.voters)).WithRemedy("retry within an election timeout")
	case Starting:
		return fault.New(fault.Unavailable, "the oracle's node has not applied its first entry of the term").
			WithRemedy("retry; if it lasts, the system range has no majority")
	case Waiting:
		return fault.New(fault.Unavailable, "the oracle is waiting for an earlier oracle's bound").
			WithRemedy("retry within an election timeout")
	}
	return nil
}

// Latest returns a timestamp that is at or above all that this and earlier terms have issued,
// and below all that will follow. It returns 0 if the oracle does not know one yet.
func (o *Oracle) Latest() base.Timestamp {
	if !o.ready {
		return 0
	}
	return max(o.latest, o.floor-1)
}

// NextWake returns when to call Tick if nothing else happens. A time that is not after now
// means at once, and 0 means never.
func (o *Oracle) NextWake(now clock.Mono) clock.Mono {
	o.observe(now)
	if o.term == 0 {
		return 0
	}
	at := min(o.round.wakeAt(o.opt.Election), o.renewAt())
	if o.ready && o.anchored && !o.serving {
		passed := o.now.Add(millis(msCeil(o.floor) - o.time.ms(o.now)))
		at = min(at, max(o.now, min(passed, o.readyAt.Add(o.opt.Election))))
	}
	return at
}

func (o *Oracle) observe(now clock.Mono) { o.now = max(o.now, now) }
