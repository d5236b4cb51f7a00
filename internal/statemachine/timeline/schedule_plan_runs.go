package timeline

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Plan is the command that publishes the next runs of schedules. The leader evaluates the rules,
// and the command carries the results.
type Plan struct {
	// ClockMS is the range clock at which the leader evaluated the rules.
	ClockMS int64
	Batches []PlanBatch
}

// PlanBatch holds the part of a Plan that belongs to one partition.
type PlanBatch struct {
	Partition base.PartitionID
	Steps     []PlanStep
}

// PlanStep advances one schedule. It is a compare-and-swap: it takes effect only if the schedule
// still has the given Version and is still planned up to FromMS. A retry or a command of an earlier
// leader therefore cannot duplicate a run.
type PlanStep struct {
	Name    string
	Version base.Timestamp
	FromMS  int64
	ToMS    int64   // the new Schedule.PlannedMS
	RunsMS  []int64 // the runs to publish, in ascending order within (FromMS, ToMS]
	Skipped uint64  // the number of runs in that interval that are not published
}

// Planned is the result of a Plan.
type Planned struct {
	Published   []PlannedRun
	Skipped     uint64 // runs that were too long overdue
	Overlapping uint64 // runs that were skipped because of Definition.NoOverlap
	Deferred    int    // steps that met a lock, and that the leader must propose again later
}

// PlannedRun is an event that a Plan has published.
type PlannedRun struct {
	Partition base.PartitionID
	DueMS     int64
}

// maxPlanAgeMS limits how far the range clock may advance between the evaluation of the rules and
// the Plan. The clock stands still during an outage, so the first Plan afterwards is computed from
// an old time, and would publish runs that must be skipped. Such a Plan only advances the clock.
const maxPlanAgeMS = 10_000

// ApplyPlan applies a Plan. The runs are exempt from the topic's quota, rate limit and maximum
// scheduling delay. The argument `revision` is the command's timestamp. Every error is fatal.
func ApplyPlan(env Env, revision base.Timestamp, p *Plan) (Planned, error) {
	a := planner{editor: newEditor(env), revision: revision}
	if a.clockMS-p.ClockMS > maxPlanAgeMS {
		return Planned{}, nil
	}
	for i := range p.Batches {
		b := &p.Batches[i]
		if err := a.open(b.Partition); err != nil {
			return Planned{}, fatal(err)
		}
		for j := range b.Steps {
			if err := a.step(&b.Steps[j]); err != nil {
				return Planned{}, fatal(err)
			}
		}
		if err := a.close(); err != nil {
			return Planned{}, fatal(err)
		}
	}
	return a.result, nil
}

// planner holds the state for applying one Plan.
type planner struct {
	editor
	revision base.Timestamp
	result   Planned
}

func (a *planner) step(step *PlanStep) error {
	old, exists, err := a.p.readSchedule(a.v, step.Name)
	if err != nil {
		return err
	}
	if !exists || old.Version != step.Version || old.PlannedMS != step.FromMS {
		return nil
	}
	// A transaction that has locked the ordering key may rely on which event is the key's last.
	if a.mayHaveLocks {
		err := a.p.locked(a.v, a.p.orderingLockKey([]byte(step.Name)))
		if fault.KindOf(err) == fault.Locked {
			a.result.Deferred++
			return nil
		}
		if err != nil {
			return err
		}
	}
	s := old
	s.PlannedMS = step.ToMS
	s.Skipped = old.Skipped + step.Skipped
	a.result.Skipped += step.Skipped
	s.Postponed, err = a.stillPending(old.handles())
	if err != nil {
		return err
	}
	s.Pending = base.Position{}
	s.SpentMS = slices.DeleteFunc(slices.Clone(old.SpentMS), func(ms int64) bool { return ms <= a.clockMS })
	for _, runMS := range step.RunsMS {
		if slices.Contains(old.SpentMS, runMS) {
			continue
		}
		if s.NoOverlap {
			err = a.publishUnlessOverlapping(&s, runMS)
		} else {
			s.Pending, err = a.publish(&s, runMS)
		}
		if err != nil {
			return err
		}
	}
	return a.replaceSchedule(&old, &s)
}

// publish adds the event of a run, and returns its handle.
func (a *planner) publish(s *Schedule, runMS int64) (base.Position, error) {
	run := s.run(runMS)
	if a.rules.seedRuns {
		run.Headers = append(run.Headers, s.seed(runMS))
	}
	ev := Event{Revision: a.revision, OrderingKey: run.OrderingKey, Headers: run.Headers, Payload: run.Payload}
	a.countExpiryFrom(run.DueMS, &ev)
	if err := a.add(dueMS(a.clockMS, &run), &ev); err != nil {
		return base.Position{}, err
	}
	a.result.Published = append(a.result.Published, PlannedRun{a.p.id, ev.Position.DueMS})
	return ev.Handle, nil
}

// maxMoved is how many postponed runs a schedule remembers, and also how many spent ones.
const maxMoved = 100

// stillPending returns the handles of those runs that are pending although their scheduled time has
// passed. Only a run that was moved can be.
func (a *planner) stillPending(handles []base.Position) (pending []base.Position, err error) {
	for _, handle := range handles {
		pos, moved, err := a.p.movedTo(a.v, handle.Seq)
		if err != nil {
			return nil, err
		}
		if moved && pos.DueMS > a.clockMS {
			pending = append(pending, handle)
		}
	}
	return pending[max(0, len(pending)-maxMoved):], nil
}

// ScanUnplanned passes the schedules of a partition that need a Plan at the time clockMS to the
// callback, in the order of Schedule.PlannedMS, until the callback returns false. It returns the
// lowest PlannedMS of all schedules that are not paused, or 0 if there is none.
//
// The caller must know that no such schedule is planned up to a time before fromMS. The scan starts
// there, and so avoids the tombstones that earlier plans have left in the index.
func ScanUnplanned(
	r storage.Reader, id base.PartitionID, fromMS, clockMS int64, found func(*Schedule) bool,
) (firstMS int64, err error) {
	p := newPartition(id)
	prefix := bytes.Clone(p.planIndexPrefix())
	it, err := r.NewIter(bytes.Clone(p.planIndexKey(fromMS, "")), base.PrefixEnd(prefix))
	if err != nil {
		return 0, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		suffix := it.Key()[len(prefix):]
		if len(suffix) <= 8 {
			return 0, fault.New(fault.Corrupt, "key %x of partition %v is not a valid plan index key", it.Key(), id)
		}
		plannedMS := int64(binary.BigEndian.Uint64(suffix))
		if firstMS == 0 {
			firstMS = max(plannedMS, 1)
		}
		if plannedMS > clockMS {
			break
		}
		s, exists, err := p.readSchedule(r, string(suffix[8:]))
		if err != nil {
			return 0, err
		}
		if !exists || s.Paused || s.PlannedMS != plannedMS {
			return 0, fault.New(fault.Corrupt, "the plan index of partition %v does not match schedule %q",
				id, suffix[8:])
		}
		if !found(&s) {
			break
		}
	}
	return firstMS, it.Error()
}
