package timeline

import (
	"math"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// These constants bound the flow limits of a Policy.
const (
	maxInFlightLimit = 1_000_000
	minRate          = 1.0 / (24 * 3600)
	maxRate          = 1e9
)

// LimitsRetries reports whether a user has limited the length of the retry list.
func (p *Policy) LimitsRetries() bool { return p.RetryLimitSet || p.RetryLimit != defaultWindow }

// LimitsGroup reports whether the policy has a limit that applies to all partitions together.
func (p *Policy) LimitsGroup() bool { return p.MaxInFlight != 0 || p.RateEvents != 0 }

// LimitsFlow reports whether the policy has a limit for the group or for each key.
func (p *Policy) LimitsFlow() bool { return p.LimitsGroup() || p.KeyInFlight != 0 }

// checkFlow checks the rules for flow limits that are not simple ranges of integers.
func (p *Policy) checkFlow() error {
	if r := p.RateEvents; r != 0 && (r < minRate || r > maxRate || math.IsNaN(r)) {
		return fault.New(fault.Invalid, "the rate is %s, but must be between 1 per day and %.0f per second",
			rateText(r), maxRate).WithRemedy("use a rate such as 100 or 0.5 events per second, or 0 for no limit")
	}
	if p.Mode == Ordered && p.KeyInFlight > 1 {
		return fault.New(fault.Invalid, "an ordered group has one event per key in flight, but the limit per key is %d",
			p.KeyInFlight).WithRemedy("pass --key-in-flight 0, or use a shared group")
	}
	return nil
}

func rateText(perSecond float64) string {
	return strconv.FormatFloat(perSecond, 'g', -1, 64) + " per second"
}

// Burst returns how many events the rate allows at once after an idle time. It is about half of a
// second's worth, which leaves the other half for deliveries that the network delays.
func (p *Policy) Burst() float64 { return max(1, min(p.RateEvents, p.RateEvents/2+1)) }

// RateMark returns the command that records until when a leader grants permits for a group's rate.
// The mark is stored as an assignment of the zero position, which no event has.
func RateMark(first base.PartitionID, g base.GroupID, untilMS int64) *Assign {
	return &Assign{List: []Assignment{{GroupPartition: GroupPartition{first, g}, Attempt: 1, AtMS: untilMS}}}
}

// ReadRateMark returns the time of a group's latest RateMark, or 0 if there is none.
func ReadRateMark(r storage.Reader, first base.PartitionID, g base.GroupID) (untilMS int64, err error) {
	suffix := keys.AppendPosition(keys.AppendOrdered(nil, uint64(g)), base.Position{})
	value, ok, err := r.Get(append(newPartition(first).intentPrefix(kindAssignment), suffix...))
	if err != nil {
		return 0, err
	}
	if !ok {
		return 0, nil
	}
	a, err := decodeAssignment(first, suffix, value)
	return a.AtMS, err
}
