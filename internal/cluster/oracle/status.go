package oracle

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Phase is the stage that an oracle has reached since its node became leader.
type Phase uint8

// The phases, in the order in which an oracle passes through them after an election.
const (
	Idle      Phase = iota // this node does not lead the system range
	Anchoring              // reading the voters' wall clocks to initialize the oracle's clock
	Starting               // waiting for the node to apply the first log entry of its Raft term
	Waiting                // waiting for its clock to pass every timestamp that the previous oracle could have issued
	Issuing                // issuing timestamps below the persisted upper bound
)

var phases = [...]string{"idle", "anchoring", "starting", "waiting", "issuing"}

// String returns the phase as `cluster status` prints it.
func (p Phase) String() string {
	if int(p) < len(phases) {
		return phases[p]
	}
	return fmt.Sprintf("phase_%d", uint8(p))
}

// Phase returns the current phase.
func (o *Oracle) Phase() Phase {
	switch {
	case o.term == 0:
		return Idle
	case !o.anchored:
		return Anchoring
	case !o.ready:
		return Starting
	case !o.serving:
		return Waiting
	}
	return Issuing
}

// EventKind identifies the type of an Event.
type EventKind uint8

// These are the event kinds. The comment on each kind names the fields of Event that it sets.
const (
	// Anchored means that the oracle has initialized its clock. Event.Voters is the number of
	// voters whose clocks it used.
	Anchored EventKind = iota + 1
	// RoundFailed means that the oracle polled the voters' clocks, but no quorum responded.
	// Event.Voters is the number of responses.
	RoundFailed
	// WaitingForBound means that the oracle is waiting for its clock to pass the previous oracle's
	// timestamp limit. Event.By is how far the clock must still advance.
	WaitingForBound
	ContinuedFromBound // the clock jumped by Event.By, to the previous oracle's timestamp limit
	// Serving means that the oracle has started to issue timestamps. Event.By is how long that
	// took, measured from when the node applied the first log entry of its Raft term.
	Serving
	SteppedForward // the oracle's clock was too far behind, so it jumped forward by Event.By
	// HandedOver means that this node gives up leadership because its wall clock is wrong.
	// Event.Node is the node that should take over. Event.By is how far this node's clock is ahead
	// of the voters' median clock.
	HandedOver
	BoundRetried // a new upper bound on timestamps was not persisted within Event.By
)

var eventKinds = [...]string{
	Anchored: "anchored", RoundFailed: "round failed",
	WaitingForBound: "waiting for bound", ContinuedFromBound: "continued from bound",
	Serving: "serving", SteppedForward: "stepped forward", HandedOver: "handed over",
	BoundRetried: "bound retried",
}

// String returns the name of the kind, for log lines.
func (k EventKind) String() string {
	if int(k) < len(eventKinds) && eventKinds[k] != "" {
		return eventKinds[k]
	}
	return fmt.Sprintf("event_%d", uint8(k))
}

// Event describes a change in the oracle, for logs and metrics. Kind determines which other fields
// are set.
type Event struct {
	Kind   EventKind
	By     time.Duration
	Node   base.NodeID
	Voters int
}

// String returns the event as one line.
func (e Event) String() string {
	s := e.Kind.String()
	if e.Node != 0 {
		s += fmt.Sprintf(" node=%d", e.Node)
	}
	if e.Voters != 0 {
		s += fmt.Sprintf(" voters=%d", e.Voters)
	}
	if e.By != 0 {
		s += fmt.Sprintf(" by=%v", e.By)
	}
	return s
}

func (o *Oracle) emit(e Event) { o.events = append(o.events, e) }

// Counters holds totals since the Oracle was created, across all Raft terms.
type Counters struct {
	Issued       uint64        // timestamps issued
	Rounds       uint64        // successful polls of the voters' clocks: a quorum responded
	RoundsFailed uint64        // failed polls of the voters' clocks: no quorum responded
	Steps        uint64        // number of forward jumps of the oracle's clock
	SteppedBy    time.Duration // sum of all forward jumps of the oracle's clock
	Continued    uint64        // failovers in which the clock jumped to the previous oracle's timestamp limit
	Transfers    uint64        // leadership transfers caused by a wrong clock on this node
	BoundRetries uint64        // times that the write of a new timestamp limit timed out
	BoundStalls  uint64        // requests rejected because the oracle had reached its persisted timestamp limit
}

// VoterClock describes a voter's wall clock, as the voter last reported it to the oracle.
type VoterClock struct {
	Node    base.NodeID
	Known   bool          // the voter responded when the oracle last polled the clocks successfully
	Ahead   time.Duration // offset from the median of the voters' clocks; negative if behind
	Outside bool          // set if the clock is off by more than the maximum allowed offset
}

// Status is the state of the oracle, for `cluster status`.
type Status struct {
	Phase   Phase
	Term    uint64
	TimeMS  int64         // the oracle's clock in Unix milliseconds; 0 until it is initialized in this term
	Ahead   time.Duration // how far the oracle's time is ahead of the voters' median clock; may be negative
	Bound   base.Timestamp
	Latest  base.Timestamp // see Oracle.Latest
	Clocks  []VoterClock   // sorted by node ID
	Counted Counters
	// Disputed is set if no majority of the sampled clocks agrees with the median.
	Disputed bool

	at          clock.Mono
	sampleDelay time.Duration
	skippedMS   int64 // see recentSkips
}

// MedianClock returns bounds on the median of the voters' wall clocks at the given time, in Unix
// milliseconds. The lower bound excludes the jumps that have not lasted yet (T6). The oracle must
// have set its time.
func (s *Status) MedianClock(now clock.Mono) (earliestMS, latestMS int64) {
	medianMS := s.TimeMS + (now.Sub(s.at) - s.Ahead).Milliseconds()
	lastingMS := s.TimeMS + now.Sub(s.at).Milliseconds() - s.skippedMS
	return min(medianMS, lastingMS), medianMS + s.sampleDelay.Milliseconds()
}

// Status returns the current state. The slices belong to the caller.
func (o *Oracle) Status(now clock.Mono) Status {
	o.observe(now)
	s := Status{Phase: o.Phase(), Term: o.term, Latest: o.Latest(), Counted: o.counters}
	if o.anchored {
		_, corrected := o.time.elapsed(o.now)
		s.TimeMS, s.Ahead = o.time.ms(o.now), o.time.offset-corrected
		s.at, s.sampleDelay = o.now, o.round.maxDelay
		s.skippedMS = o.skips.at(o.now)
		s.Disputed = o.medianDisputed()
	}
	if o.ready {
		s.Bound = o.bound
	}
	for i, c := range o.round.clocks {
		s.Clocks = append(s.Clocks, VoterClock{
			Node: o.round.voters[i], Known: c.known, Ahead: c.ahead,
			Outside: o.skewed(c),
		})
	}
	return s
}

func (o *Oracle) medianDisputed() bool {
	var agree, disagree int
	for _, c := range o.round.clocks {
		switch {
		case !c.known:
		case o.skewed(c):
			disagree++
		default:
			agree++
		}
	}
	return disagree > 0 && disagree >= agree
}
