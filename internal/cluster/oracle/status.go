package oracle

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Phase says what an oracle is doing.
type Phase uint8

// These are the phases, in their order after an election.
const (
	Idle      Phase = iota // this node does not lead the system range
	Anchoring              // it collects the voters' wall clocks
	Starting               // it waits until the node applies the first entry of its term
	Waiting                // it waits until its time passes the bound of an earlier oracle
	Issuing                // it issues timestamps below the persisted bound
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

// EventKind says what happened.
type EventKind uint8

// These are the kinds of events. Comments name the fields that are set.
const (
	Anchored           EventKind = iota + 1 // the oracle has its anchor, from the clocks of Voters
	RoundFailed                             // only Voters answered, which is no majority
	WaitingForBound                         // the bound of an earlier oracle is ahead of oracle time by By
	ContinuedFromBound                      // oracle time moved forward by By, to the bound of an earlier oracle
	// the oracle issues timestamps; this took By after the first entry of the term
	Serving
	SteppedForward // oracle time was too far behind and stepped forward by By
	HandedOver     // this node's clock is ahead of the median by By, so Node should lead
	BoundRetried   // a proposed bound was not applied within By
)

var eventKinds = [...]string{
	Anchored: "anchored", RoundFailed: "round failed",
	WaitingForBound: "waiting for bound", ContinuedFromBound: "continued from bound",
	Serving: "serving", SteppedForward: "stepped forward", HandedOver: "handed over",
	BoundRetried: "bound retried",
}

// String returns the kind in words.
func (k EventKind) String() string {
	if int(k) < len(eventKinds) && eventKinds[k] != "" {
		return eventKinds[k]
	}
	return fmt.Sprintf("event_%d", uint8(k))
}

// Event is something for a log line or a metric. The kind says which fields are set.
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

// Counters count events since New, over all terms.
type Counters struct {
	Issued       uint64        // timestamps
	Rounds       uint64        // rounds in which a majority answered
	RoundsFailed uint64        // rounds in which it did not
	Steps        uint64        // steps forward
	SteppedBy    time.Duration // sum of all steps forward
	Continued    uint64        // takeovers in which oracle time moved forward to an earlier bound
	Transfers    uint64        // handovers of leadership because of this node's clock
	BoundRetries uint64        // proposed bounds that were not applied in time
	BoundStalls  uint64        // requests that were refused because the bound was used up
}

// VoterClock is a voter's wall clock in the last round that the voter answered.
type VoterClock struct {
	Node    base.NodeID
	Known   bool          // the voter answered the last round
	Ahead   time.Duration // distance from the median; negative if behind
	Outside bool          // farther from the median than the maximum offset
}

// Status is the state of the oracle, for `cluster status`.
type Status struct {
	Phase   Phase
	Term    uint64
	TimeMS  int64         // oracle time in milliseconds since 1970; 0 before the anchor
	Ahead   time.Duration // how far oracle time is ahead of the median; negative if behind
	Bound   base.Timestamp
	Latest  base.Timestamp // see Oracle.Latest
	Clocks  []VoterClock   // in order of node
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
