package dispatch

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// grantInterval is the pause after a rate has been used up, so that a high rate is granted in
	// batches.
	grantInterval = 10 * time.Millisecond
	// markPeriod is how long a coordinator may grant permits after it has proposed a rate mark.
	markPeriod = 2 * time.Second
	// unlimited is the number of permits that a limit allows if it is off.
	unlimited = math.MaxInt32
)

// coordinator grants the permits of one limited group.
type coordinator struct {
	limits   *limits
	group    base.GroupID
	tenure   wire.Tenure
	policy   timeline.Policy
	accounts []*account // in order of their partitions, which do not overlap
	turn     int        // index of the account that gets the next permit

	// tokens and filledAt are a token bucket. A permit keeps its token until the holder reports the
	// delivery, so a permit that is used late cannot add to a burst.
	tokens   float64
	filledAt clock.Mono // may lie in the future
	// markedUntil is the time up to which the log tells the next coordinator to expect grants.
	markedUntil clock.Mono
	marking     bool

	strangers        []base.Partition // their holders have reported to another coordinator
	askAt, notBefore clock.Mono       // the earliest times of the next roll call and the next grant
	wakeAt           clock.Mono       // see Dispatcher.NextGrant
}

// account is what a coordinator knows of one holder.
type account struct {
	holder     wire.Tenure
	report     wire.PermitReport
	reportedAt clock.Mono
	grant      wire.PermitGrant // the current state, which `sent` may not have yet
	sent       wire.PermitGrant
	sentAt     clock.Mono
	answered   uint64 // the At of the latest report when that was sent
	writtenOff bool   // the holder is silent, and its permits have been taken from the token bucket
}

// permits returns the number of permits that the holder may still use.
func (a *account) permits() int { return int(a.grant.Total-a.report.Received) + int(a.report.Unused) }

// tokens returns the number of tokens that are reserved for the holder.
func (a *account) tokens() int {
	if a.writtenOff {
		return 0
	}
	return a.permits() + int(a.report.Untaken)
}

// fresh reports whether a permit would still be valid for a while when it arrives.
func (a *account) fresh(now clock.Mono) bool { return now.Sub(a.reportedAt) < permitLifetime/2 }

// need returns the number of permits that the holder waits for.
func (a *account) need(now clock.Mono) int {
	if !a.fresh(now) {
		return 0
	}
	return max(int(a.report.Wanted)-a.permits(), 0)
}

// newCoordinator returns a coordinator whose token bucket is empty when the permits of earlier
// coordinators expire. Below one event per second, refilling it takes so long that the log has the
// time of the last grant.
func (d *Dispatcher) newCoordinator(now Times, r storage.Reader, g *timeline.Group) (*coordinator, error) {
	f := &d.limits
	c := &coordinator{
		limits: f, group: g.Group, tenure: f.newTenure(now.Mono), policy: g.Policy,
		filledAt: f.began.Add(permitLifetime),
	}
	if !c.slow() {
		return c, nil
	}
	markMS, err := timeline.ReadRateMark(r, base.PartitionID{Topic: f.in.Topic}, g.Group)
	if err != nil {
		return nil, err
	}
	if untilMS := markMS + permitLifetime.Milliseconds(); untilMS < now.OracleMS {
		c.tokens = float64(now.OracleMS-untilMS) / 1000 * c.policy.RateEvents
		c.filledAt = now.Mono
	} else {
		c.filledAt = now.Mono.Add(time.Duration(untilMS-now.OracleMS) * time.Millisecond)
	}
	return c, nil
}

func (c *coordinator) slow() bool { return c.policy.RateEvents > 0 && c.policy.RateEvents < 1 }

func (c *coordinator) refill(now clock.Mono) {
	if rate := c.policy.RateEvents; now > c.filledAt && rate != 0 {
		c.tokens += rate * now.Sub(c.filledAt).Seconds()
		c.filledAt = now
	}
	c.tokens = min(c.tokens, c.policy.Burst())
}

// charge removes tokens from the bucket. The debt is bounded, because deliveries under a higher
// rate may still be reported.
func (c *coordinator) charge(now clock.Mono, n int) {
	c.refill(now)
	if c.policy.RateEvents != 0 {
		c.tokens = max(c.tokens-float64(n), -c.policy.Burst())
	}
}

// receive handles the report of a holder.
func (c *coordinator) receive(now clock.Mono, m *wire.Permits) {
	report := m.Report
	if m.Coordinator != c.tenure { // the holder may have permits of which this coordinator does not know
		c.strangers = append(c.strangers, report.From)
		return
	}
	overlaps := func(a *account) bool { return a.report.From < report.To && report.From < a.report.To }
	supersedes := func(a *account) bool {
		return overlaps(a) && cmp.Or(a.holder.Compare(m.Holder), cmp.Compare(a.report.At, report.At)) >= 0
	}
	if slices.ContainsFunc(c.accounts, supersedes) {
		return
	}
	i := slices.IndexFunc(c.accounts, func(a *account) bool { return overlaps(a) && a.holder == m.Holder })
	if i < 0 {
		for _, a := range c.accounts {
			if overlaps(a) {
				c.charge(now, a.tokens())
				c.askAt = 0 // after a split, the other partitions have no account
			}
		}
		c.accounts = slices.DeleteFunc(c.accounts, overlaps)
		i, _ = slices.BinarySearchFunc(c.accounts, report.From, func(a *account, p base.Partition) int {
			return cmp.Compare(a.report.From, p)
		})
		c.accounts = slices.Insert(c.accounts, i, &account{holder: m.Holder})
	}
	a := c.accounts[i]
	c.charge(now, int(report.Used-a.report.Used))
	a.report = *report
	a.reportedAt = now
	a.writtenOff = false
	if report.Version > c.policy.Version { // the holder would discard the permits
		a.report.Wanted = 0
	}
}

// adopt starts a new tenure if the policy has changed, which voids the permits of the old one.
func (c *coordinator) adopt(now clock.Mono, policy *timeline.Policy) {
	c.refill(now)
	if policy.Version != c.policy.Version {
		for _, a := range c.accounts {
			c.charge(now, a.tokens())
			c.strangers = append(c.strangers, a.report.From)
		}
		c.tenure = c.limits.newTenure(now)
		c.accounts = nil
		c.turn = 0
	}
	c.policy = *policy
	c.charge(now, 0)
}

// complete reports whether every partition has a holder that follows this coordinator and has the
// current policy. Only then does the coordinator know all permits and events in flight.
func (c *coordinator) complete() bool {
	n := uint32(0)
	for _, a := range c.accounts {
		if a.report.Version >= c.policy.Version {
			n += uint32(a.report.To - a.report.From)
		}
	}
	return n > 0 && n == c.limits.in.Partitions
}

// lacksCount reports whether the coordinator needs the number of events in flight, and does not
// know it yet.
func (c *coordinator) lacksCount() bool { return c.policy.MaxInFlight != 0 && !c.complete() }

// available returns how many further permits each of the two limits allows.
func (c *coordinator) available(now clock.Mono) (byRate, byCount, reserved int) {
	complete := c.complete()
	occupied := 0
	if complete {
		c.filledAt = min(c.filledAt, now)
	}
	for _, a := range c.accounts {
		// Only the rate can write off a silent holder. Its jobs may keep running for any time.
		if now.Sub(a.reportedAt) > permitLifetime+untakenTimeout {
			c.charge(now, a.tokens())
			a.writtenOff = true
		}
		reserved += a.tokens()
		occupied += a.permits() + int(a.report.InFlight)
	}
	c.refill(now)
	byRate = int(math.Floor(c.tokens)) - reserved
	byCount = int(c.policy.MaxInFlight) - occupied
	if c.policy.RateEvents == 0 {
		byRate = unlimited
	}
	if c.policy.MaxInFlight == 0 {
		byCount = unlimited
	} else if !complete {
		byCount = 0
	}
	return byRate, byCount, reserved
}

// update grants permits, and returns the messages to send.
func (c *coordinator) update(times Times, policy *timeline.Policy, leader Leader) (out []*wire.Permits) {
	now := times.Mono
	c.adopt(now, policy)
	byRate, byCount, reserved := c.available(now)
	waiting := func() bool { return slices.ContainsFunc(c.accounts, func(a *account) bool { return a.need(now) > 0 }) }
	free := min(byRate, byCount)
	grantDue := free > 0 && now >= c.notBefore && waiting()
	if grantDue {
		c.ensureMark(times, leader)
	}
	if grantDue && c.marked(now) {
		n := c.distribute(now, free)
		byRate -= n
		byCount -= n
		reserved += n
		if byRate == 0 {
			c.notBefore = now.Add(grantInterval)
		}
	}
	c.wakeAt = 0
	if waiting() {
		for _, a := range c.accounts {
			a.grant.Spare = false
			if a.need(now) > 0 {
				a.grant.RateLimited = c.policy.MaxInFlight != 0 && byCount > 0
			}
		}
		if byCount > 0 {
			c.scheduleGrant(now, byRate, reserved)
		}
	} else {
		c.grantSpares(now, byRate, byCount)
	}
	if waiting() || c.lacksCount() {
		out = c.rollCall(now)
	}
	for _, p := range c.strangers {
		out = append(out, c.message(p))
	}
	c.strangers = nil
	return c.appendGrants(now, out)
}

// distribute divides up to `free` permits among the holders that wait, and returns how many it has
// granted. The holders take turns.
func (c *coordinator) distribute(now clock.Mono, free int) (granted int) {
	waiting := 0
	for _, a := range c.accounts {
		waiting += min(a.need(now), 1)
	}
	for granted < free && waiting > 0 {
		c.turn = (c.turn + 1) % len(c.accounts)
		a := c.accounts[c.turn]
		if need := a.need(now); need > 0 {
			n := min(need, (free-granted+waiting-1)/waiting)
			a.grant.Total += uint64(n)
			granted += n
			if n == need {
				waiting--
			}
		}
	}
	return granted
}

// grantSpares gives the active holders a stock of permits while both limits are far away, so that
// their deliveries need not wait for the coordinator.
func (c *coordinator) grantSpares(now clock.Mono, byRate, byCount int) {
	capacity := cmp.Or(int(c.policy.MaxInFlight), unlimited)
	if c.policy.RateEvents != 0 {
		capacity = min(capacity, int(c.policy.Burst()))
	}
	free := min(byRate, byCount)
	stock := capacity / 4 / max(len(c.accounts), 1)
	for _, a := range c.accounts {
		plenty := stock > 0 && free > capacity/2
		if !plenty {
			return
		}
		if a.fresh(now) && a.report.Active && a.permits() <= stock/2 {
			n := stock - a.permits()
			a.grant.Total += uint64(n)
			a.grant.Spare = true
			a.report.Active = false
			free -= n
		}
	}
}

// scheduleGrant sets the timer for the next permit. If the bucket cannot hold another token, the
// next permit waits for a report instead.
func (c *coordinator) scheduleGrant(now clock.Mono, byRate, reserved int) {
	switch need := float64(reserved + 1); {
	case byRate > 0 && now < c.notBefore:
		c.wakeAt = c.notBefore
	case byRate <= 0 && need <= c.policy.Burst():
		wait := time.Duration((need - c.tokens) / c.policy.RateEvents * float64(time.Second))
		c.wakeAt = max(c.filledAt.Add(wait+time.Microsecond), c.notBefore)
	}
}

// marked reports whether the log allows a grant now.
func (c *coordinator) marked(now clock.Mono) bool { return !c.slow() || now < c.markedUntil }

// ensureMark proposes a rate mark if a grant needs one, and none is in flight.
func (c *coordinator) ensureMark(now Times, leader Leader) {
	if c.marked(now.Mono) || c.marking {
		return
	}
	c.marking = true
	first := base.PartitionID{Topic: c.limits.in.Topic}
	leader.Record(timeline.RateMark(first, c.group, now.OracleMS+markPeriod.Milliseconds()), func(committed bool) {
		c.marking = false
		if committed {
			c.markedUntil = now.Mono.Add(markPeriod)
		}
	})
}

// rollCall asks for the reports that might allow further permits: those of unknown holders, and
// those of silent ones, whose last report may have been lost or whose range may have a new leader.
func (c *coordinator) rollCall(now clock.Mono) (out []*wire.Permits) {
	needsReports := c.policy.MaxInFlight != 0 || now < c.filledAt
	if now < c.askAt || !needsReports {
		return nil
	}
	next := base.Partition(0)
	askUpTo := func(end base.Partition) {
		for ; next < end; next++ {
			out = append(out, c.message(next))
		}
	}
	for _, a := range c.accounts {
		askUpTo(a.report.From)
		occupied := a.permits() + int(a.report.InFlight)
		if a.report.Version < c.policy.Version || (!a.fresh(now) && occupied > 0) {
			out = append(out, c.message(a.report.From))
		}
		next = a.report.To
	}
	askUpTo(base.Partition(c.limits.in.Partitions))
	if len(out) > 0 {
		c.askAt = now.Add(repeatInterval)
	}
	return out
}

// appendGrants appends a message for each grant that has changed or seems to be lost. It
// refuses a request by repeating the last grant.
func (c *coordinator) appendGrants(now clock.Mono, out []*wire.Permits) []*wire.Permits {
	undecided := c.marking || c.lacksCount()
	for _, a := range c.accounts {
		refused := !undecided && a.need(now) > 0 && a.answered != a.report.At
		lost := a.report.Received < a.grant.Total && a.reportedAt.Sub(a.sentAt) >= repeatInterval/2
		if a.grant == a.sent && !lost && !refused {
			continue
		}
		a.sent = a.grant
		a.sentAt = now
		a.answered = a.report.At
		m := c.message(a.report.From)
		m.Holder = a.holder
		m.Grant = new(a.grant)
		m.Grant.ReportAt = a.report.At
		m.Grant.Version = c.policy.Version
		out = append(out, m)
	}
	return out
}

func (c *coordinator) message(to base.Partition) *wire.Permits {
	return &wire.Permits{Group: c.group, Partition: to, Coordinator: c.tenure}
}
