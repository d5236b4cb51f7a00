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
	Anchoring              // collecting the voters' wall clocks to set oracle time
	Starting               // waiting for the node to apply the first entry of its term
	Waiting                // waiting for oracle time to pass the previous oracle's bound
	Issuing                // issuing timestamps below the persisted bound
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

// The event kinds. Each comment names the fields of Event that are set.
const (
	Anchored           EventKind = iota + 1 // oracle time was first set; Event.Voters is the number of clocks used
	RoundFailed                             // no quorum responded; Event.Voters is the number of responses
	WaitingForBound                         // oracle time must advance by Event.By to pass the previous oracle's bound
	ContinuedFromBound                      // oracle time jumped to the previous oracle's bound; Event.By is the jump
	// Serving means that the oracle has started to issue timestamps. Event.By is the time since the
	// first entry of the term was applied.
	Serving
	SteppedForward // oracle time was too far behind and jumped forward; Event.By is the jump
	// HandedOver means that this node's wall clock is wrong, so Event.Node should take over
	// leadership. Event.By is how far the clock is ahead of the median.
	HandedOver
	BoundRetried // a proposed upper bound was not applied in time; Event.By is the time waited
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

// Counters holds cumulative counts since New, across all terms.
type Counters struct {
	Issued       uint64        // timestamps issued
	Rounds       uint64        // sampling rounds in which a quorum responded
	RoundsFailed uint64        // sampling rounds without a quorum
	Steps        uint64        // forward steps of oracle time
	SteppedBy    time.Duration // total size of the forward steps
	Continued    uint64        // failovers in which oracle time stepped to the previous bound
	Transfers    uint64        // leadership transfers because this node's clock was wrong
	BoundRetries uint64        // proposed bounds that were not applied in time
	BoundStalls  uint64        // requests rejected because the oracle had reached its bound
}

// VoterClock describes a voter's wall clock, as of the last round in which the voter responded.
type VoterClock struct {
	Node    base.NodeID
	Known   bool          // the voter responded in the last successful round
	Ahead   time.Duration // offset from the median; negative if behind
	Outside bool          // the offset exceeds the maximum clock offset
}

// Status is the state of the oracle, for `cluster status`.
type Status struct {
	Phase   Phase
	Term    uint64
	TimeMS  int64         // oracle time as Unix milliseconds; 0 until it is first set in this term
	Ahead   time.Duration // how far oracle time is ahead of the median; negative if behind
	Bound   base.Timestamp
	Latest  base.Timestamp // see Oracle.Latest
	Clocks  []VoterClock   // sorted by node ID
	Counted Counters
}

// Status returns the current state. The slices belong to the caller.
func (o *Oracle) Status(now clock.Mono) Status {
	o.observe(now)
	s := Status{Phase: o.Phase(), Term: o.term, Latest: o.Latest(), Counted: o.counters}
	if o.anchored {
		_, corrected := o.time.elapsed(o.now)
		s.TimeMS, s.Ahead = o.time.ms(o.now), o.time.offset-corrected
	}
	if o.ready {
		s.Bound = o.bound
	}
	for i, c := range o.round.clocks {
		s.Clocks = append(s.Clocks, VoterClock{
			Node: o.round.voters[i], Known: c.known, Ahead: c.ahead,
			Outside: c.known && c.ahead.Abs() > o.maxOffset(),
		})
	}
	return s
}
