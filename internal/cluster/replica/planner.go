package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// planner publishes the runs of a range's schedules (E12). Once the range clock has passed the time
// up to which a schedule is planned, the planner evaluates the schedule's rule and proposes a Plan
// command. It has no timer of its own: the leader's firing advances the range clock to nextMS.
//
// The planner keeps one number per partition, however many schedules there are.
type planner struct {
	leader *leaderState
	// firstMS[i] is a lower bound on the time at which partition i needs a Plan, or 0 if it has no
	// active schedule. The slice is nil until the planner first runs.
	firstMS  []int64
	nextMS   int64 // the lowest value in firstMS; 0 if there is none
	start    int   // the partition at which the next Plan starts, so that none is starved
	inFlight bool
	retryAt  clock.Mono // no Plan is proposed before this time; 0 if there is no such delay
	failed   bool       // the last Plan was rejected or incomplete, and retryAt has yet to be set
}

const (
	// A Plan has at most this many runs and this many bytes of events. It also ends after this many
	// runs have been counted as skipped, because counting them takes time on the worker.
	maxPlanRuns    = 1000
	maxPlanBytes   = 1 << 20
	maxPlanSkipped = 10_000

	// maxOverdueMS is how long a run may be overdue before it is skipped.
	maxOverdueMS = 60_000
	// maxCatchUp is the number of older runs that a schedule with Definition.CatchUp still
	// publishes.
	maxCatchUp = 1000

	planRetryDelay = 50 * time.Millisecond

	// unscanned is the value of planner.firstMS for a partition that has not been read yet. It is
	// below every range clock, so a range without schedules needs no advance to find that out.
	unscanned = -1
)

// due reports whether some schedule may need a Plan that is not in flight yet.
func (p *planner) due() bool {
	return !p.inFlight && p.nextMS != 0 && p.nextMS <= p.leader.r.state.Clock.Millis()
}

// nextAfter returns the time to which the range clock must next advance for the planner's sake, or
// 0 if an advance to reachedMS is sufficient.
func (p *planner) nextAfter(reachedMS int64) int64 {
	if p.nextMS <= reachedMS {
		return 0
	}
	return p.nextMS
}

// next implements duty.
func (p *planner) next(now clock.Mono) clock.Mono {
	if p.failed || p.retryAt == 0 && p.due() {
		return now
	}
	return p.retryAt
}

// run implements duty. It proposes a Plan if one is needed.
func (p *planner) run(now clock.Mono) {
	l, r := p.leader, p.leader.r
	if p.failed {
		p.failed, p.retryAt = false, now.Add(planRetryDelay)
	} else if p.retryAt <= now {
		p.retryAt = 0
	}
	if l.paused() {
		return
	}
	if p.firstMS == nil {
		p.firstMS, p.nextMS, p.start = slices.Repeat([]int64{unscanned}, len(r.partitions)), unscanned, 0
	}
	if p.retryAt != 0 || !p.due() {
		return
	}
	// Runs are new data, so they wait for free space like any publish.
	if r.opts.LowDisk != nil && r.opts.LowDisk() {
		p.retryAt = now.Add(time.Second)
		return
	}
	plan, err := p.scan()
	if err != nil {
		l.failTimelineRead(err)
		return
	}
	if len(plan.Batches) == 0 {
		return
	}
	p.inFlight = true
	// Unlike other internal commands, a Plan needs a write timestamp, so it takes the path of a
	// client's write. That path also raises the range's feature level after a restore.
	proposal := &Proposal{Envelope: encodeInternal(command.Header{Kind: command.KindPlan}, plan)}
	proposal.Done = func(res command.Result, err error) { p.inFlight, p.failed = false, res.Outcome(err) != nil }
	proposal.deliver(r, now)
}

// scan builds the next Plan, and updates firstMS for the partitions that it visits.
func (p *planner) scan() (*timeline.Plan, error) {
	r := p.leader.r
	b := planBuilder{r: r, plan: timeline.Plan{ClockMS: r.state.Clock.Millis()}}
	for n := 0; n < len(p.firstMS) && !b.full(); n++ {
		i := p.start
		p.start = (i + 1) % len(p.firstMS)
		if p.firstMS[i] == 0 || p.firstMS[i] > b.plan.ClockMS {
			continue
		}
		batch := timeline.PlanBatch{Partition: r.partitions[i]}
		var err error
		p.firstMS[i], err = timeline.ScanUnplanned(r.opts.Engine, batch.Partition, max(p.firstMS[i], 0), b.plan.ClockMS,
			func(s *timeline.Schedule) bool {
				batch.Steps = append(batch.Steps, b.step(s))
				return !b.full()
			})
		if err != nil {
			return nil, err
		}
		if len(batch.Steps) > 0 {
			b.plan.Batches = append(b.plan.Batches, batch)
		}
	}
	p.nextMS = 0
	for _, first := range p.firstMS {
		p.nextMS = earlier(p.nextMS, first)
	}
	return &b.plan, nil
}

// applied implements duty.
func (p *planner) applied(_ clock.Mono, fx *command.Effects) {
	r := p.leader.r
	for _, c := range fx.Schedules {
		if p.firstMS != nil {
			first := &p.firstMS[c.Partition.Partition-r.partitions[0].Partition]
			*first, p.nextMS = earlier(*first, c.PlannedMS), earlier(p.nextMS, c.PlannedMS)
		}
	}
	p.failed = p.failed || fx.DeferredPlans > 0
	runs := observe.Planned{Published: fx.Runs, Skipped: fx.SkippedRuns, Overlapping: fx.OverlappingRuns}
	if runs != (observe.Planned{}) {
		r.opts.Observe.Planned(runs)
	}
}

// planBuilder evaluates rules for one Plan, and keeps the Plan within its limits.
type planBuilder struct {
	r                    *Replica
	plan                 timeline.Plan
	rules                recur.Cache
	runs, bytes, skipped int
}

func (b *planBuilder) full() bool {
	return b.runs >= maxPlanRuns || b.bytes >= maxPlanBytes || b.skipped >= maxPlanSkipped
}

// step computes a schedule's overdue runs and its next future run. If they do not all fit into the
// Plan, the next Plan continues where this one stops.
//
// With NoOverlap, a run's fate is not known before its time. The step then ends 1 ms before the
// next run, so the schedule needs its next Plan just when that run falls due.
func (b *planBuilder) step(s *timeline.Schedule) timeline.PlanStep {
	nowMS := b.plan.ClockMS
	step := timeline.PlanStep{Name: s.Name, Version: s.Version, FromMS: s.PlannedMS, ToMS: s.PlannedMS}
	times, err := b.rules.Compile(s.Rule)
	if err != nil {
		// The node that accepted the rule knew its time zone, but this node does not.
		b.r.opts.Logger.Error("cannot evaluate the rule of a schedule, so it does not run; update the time zone data",
			"range", b.r.id, "schedule", s.Name, "err", err)
		b.runs++
		step.ToMS = nowMS + maxOverdueMS
		return step
	}
	if cut := nowMS - maxOverdueMS; s.PlannedMS < cut {
		if s.NoOverlap {
			// Other schedules have this run as a pending event, which fires however late it is.
			if first := times.Next(s.PlannedMS); first <= cut {
				b.addRun(s, &step, first)
			}
		}
		if s.CatchUp {
			if cut = times.KeepNewest(s.PlannedMS, cut, maxCatchUp); cut > s.PlannedMS {
				b.skipped += maxPlanSkipped // the search was expensive
			}
		}
		skipped := times.Count(step.ToMS, cut)
		step.ToMS, step.Skipped = cut, uint64(skipped)
		b.skipped += int(min(skipped, maxPlanRuns))
	}
	for step.ToMS <= nowMS && b.runs < maxPlanRuns && b.bytes < maxPlanBytes {
		switch next := times.Next(step.ToMS); {
		case next > timeline.MaxDueMS:
			step.ToMS = recur.Never
		case s.NoOverlap && next-1 > nowMS:
			step.ToMS = next - 1
		default:
			b.addRun(s, &step, next)
		}
	}
	if len(step.RunsMS) == 0 {
		b.charge(s) // The step still rewrites the schedule's record.
	}
	return step
}

// addRun extends a step up to a run.
func (b *planBuilder) addRun(s *timeline.Schedule, step *timeline.PlanStep, runMS int64) {
	b.charge(s)
	step.ToMS = runMS
	step.RunsMS = append(step.RunsMS, runMS)
}

// charge counts one run against the limits of the Plan.
func (b *planBuilder) charge(s *timeline.Schedule) {
	b.runs++
	b.bytes += s.RunWeight()
}
