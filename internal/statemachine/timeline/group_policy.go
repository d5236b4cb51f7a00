package timeline

import (
	"cmp"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Mode specifies which events of a partition can be in flight to a group's members at the same
// time. The values are stored on disk; never renumber them.
type Mode uint8

// These are the delivery modes of a consumer group.
const (
	Shared  Mode = 1 // any of the events can be in flight, in any order
	Ordered Mode = 2 // events with the same ordering key go one at a time, in order; others have no limit
)

// String returns the mode as the command line names it.
func (m Mode) String() string {
	switch m {
	case Shared:
		return "shared"
	case Ordered:
		return "ordered"
	}
	return fmt.Sprintf("unknown (%d)", m)
}

// Policy holds a group's settings for delivery, retries and dead-lettering. In a request, a zero
// field selects the default.
type Policy struct {
	Version       uint64 // incremented by each change; 0 for a group's first policy
	Mode          Mode   // default Shared
	AckDeadlineMS int64  // time to ack an event once the application has it; default 30 s
	MaxAttempts   uint32 // nacks and missed deadlines before dead-lettering; default 5
	MaxDeliveries uint32 // deliveries before dead-lettering, however they ended; default 20
	BackoffMS     int64  // first retry delay, which doubles with each failure; default 1 s
	BackoffMaxMS  int64  // maximum backoff delay; default 5 min
	Window        uint32 // maximum number of acks that may be ahead of the first unacked event; default 10,000
	RetryLimit    uint32 // maximum length of the retry list per partition; default 10,000
	Paused        bool   // no events are delivered while this is set

	DeadRetentionMS int64 // how long dead letters are kept; 0 keeps them until they are purged

	// The remaining fields need feature level 5. A limit of 0 is off.
	KeyInFlight uint32  // maximum number of events in flight with the same ordering key
	MaxInFlight uint32  // maximum number of events in flight in all partitions together
	RateEvents  float64 // maximum number of deliveries per second in all partitions together
	// RetryLimitSet distinguishes a RetryLimit that a user has set from an equal default.
	RetryLimitSet bool

	// HoldsIDs marks the workers of a queue. If a topic has such a group, no other group keeps a
	// job's ID taken. It requires KeyedIDLevel.
	HoldsIDs bool
}

// These constants define the valid values for the fields of a Policy.
const (
	maxWindow        = 1_000_000
	maxPauseMS       = 365 * 24 * 3600 * 1000
	minAckDeadline   = 100
	maxAckDeadline   = 24 * 3600 * 1000
	maxAttemptsLimit = 1_000_000

	maxDeadRetention = 100 * 365 * 24 * 3600 * 1000
	defaultWindow    = 10_000
	defaultDeadline  = 30_000
)

// WithDefaults returns a copy of the policy in which each zero field is set to its default.
func (p Policy) WithDefaults() Policy {
	p.Mode = cmp.Or(p.Mode, Shared)
	p.AckDeadlineMS = cmp.Or(p.AckDeadlineMS, defaultDeadline)
	p.MaxAttempts = cmp.Or(p.MaxAttempts, 5)
	p.MaxDeliveries = cmp.Or(p.MaxDeliveries, 20)
	p.BackoffMS = cmp.Or(p.BackoffMS, 1000)
	p.BackoffMaxMS = cmp.Or(p.BackoffMaxMS, max(300_000, p.BackoffMS))
	p.Window = cmp.Or(p.Window, defaultWindow)
	p.RetryLimit = cmp.Or(p.RetryLimit, defaultWindow)
	return p
}

// Check returns a fault.Invalid error if a field is out of range.
func (p Policy) Check() error {
	p = p.WithDefaults()
	if p.Mode > Ordered {
		return fault.New(fault.Invalid, "invalid group mode: %v", p.Mode).WithRemedy("use shared or ordered")
	}
	for _, f := range p.limits() {
		if f.value < f.low || f.value > f.up {
			return fault.New(fault.Invalid, "%s is %d, but must be between %d and %d", f.name, f.value, f.low, f.up)
		}
	}
	return p.checkFlow()
}

// limits returns the numeric fields of the policy, each with its name for error messages and its
// valid range.
func (p *Policy) limits() []limit {
	return []limit{
		{"the ack deadline in ms", p.AckDeadlineMS, minAckDeadline, maxAckDeadline},
		{"max attempts", int64(p.MaxAttempts), 1, maxAttemptsLimit},
		{"max deliveries", int64(p.MaxDeliveries), 1, maxAttemptsLimit},
		{"the backoff in ms", p.BackoffMS, 1, maxPauseMS},
		{"the maximum backoff in ms", p.BackoffMaxMS, p.BackoffMS, maxPauseMS},
		{"the window", int64(p.Window), 1, maxWindow},
		{"the retry limit", int64(p.RetryLimit), 1, maxWindow},
		{"the retention of dead letters in ms", p.DeadRetentionMS, 0, maxDeadRetention},
		{"the limit of events in flight per key", int64(p.KeyInFlight), 0, maxInFlightLimit},
		{"the limit of events in flight", int64(p.MaxInFlight), 0, maxInFlightLimit},
	}
}

type limit struct {
	name           string
	value, low, up int64
}

// CheckMatches compares the requested policy p with the policy of an existing group. It returns a
// fault.Invalid error if a non-zero field of p differs from the group's setting.
func (p Policy) CheckMatches(has *Policy) error {
	if p.Mode != 0 && p.Mode != has.Mode {
		return fault.New(fault.Invalid, "the existing group has the mode %v, but the request specifies %v",
			has.Mode, p.Mode).
			WithRemedy("omit the mode, or change the group with `almanac group alter`")
	}
	if p.RateEvents != 0 && p.RateEvents != has.RateEvents {
		return fault.New(fault.Invalid, "the rate of the existing group is %s, but the request specifies %s",
			rateText(has.RateEvents), rateText(p.RateEvents)).
			WithRemedy("omit the rate, or change the group with `almanac group alter`")
	}
	theirs := has.limits()
	for i, f := range p.limits() {
		if f.value != 0 && f.value != theirs[i].value {
			return fault.New(fault.Invalid, "%s of the existing group is %d, but the request specifies %d",
				f.name, theirs[i].value, f.value).
				WithRemedy("omit the setting, or change the group with `almanac group alter`")
		}
	}
	return nil
}
