package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// ChangeSchedule is the command that puts, pauses, resumes or deletes a schedule.
type ChangeSchedule struct {
	Partition  base.PartitionID
	Name       string
	Op         ScheduleOp
	Definition Definition // used only by PutSchedule
	// AwaitPlan rejects the change with fault.Conflict if it could discard overdue runs that the
	// leader has not published yet. The caller then retries after the next Plan.
	AwaitPlan bool
}

// ScheduleOp is the operation of a ChangeSchedule. The values are stored on disk; never renumber
// them.
type ScheduleOp uint8

// These are the operations on a schedule.
const (
	PutSchedule    ScheduleOp = 1 // creates the schedule or replaces its definition; never resumes it
	PauseSchedule  ScheduleOp = 2
	ResumeSchedule ScheduleOp = 3
	DeleteSchedule ScheduleOp = 4
)

// ApplyChangeSchedule applies a change, and returns ResultCreated, ResultUpdated, ResultUnchanged
// or ResultNotFound. If the schedule now needs a Plan, the result's Position.DueMS is the time from
// which it does. The argument `at` is the command's timestamp.
//
// A pause or a deletion deletes the schedule's pending runs. A put gives them its payload and
// headers, but a new rule deletes the next run unless a user has moved it. The command is rejected
// with fault.Locked if a transaction has locked one, and with fault.TooLarge, fault.Invalid or
// fault.QuotaExceeded if the definition violates a limit. Every other error is fatal.
func ApplyChangeSchedule(env Env, at base.Timestamp, c *ChangeSchedule) (Changed, error) {
	env.rules.keepJobs = false // A change ignores the runs that exist only as copies, and their locks.
	e := newPublisher(env, at)
	if err := e.open(c.Partition); err != nil {
		return Changed{}, fatal(err)
	}
	stored, exists, err := e.p.readSchedule(e.v, c.Name)
	if err != nil {
		return Changed{}, fatal(err)
	}
	switch {
	case !exists && c.Op != PutSchedule:
		return Changed{Result: ResultNotFound}, nil
	case exists && c.isNoop(&stored):
		return Changed{Result: ResultUnchanged}, nil
	}
	old := &stored
	result := Changed{Result: ResultUpdated}
	if !exists {
		old = nil
		result.Result = ResultCreated
	}
	s := c.applyTo(old, e.clockMS, at)
	if c.Op == PutSchedule {
		if f := s.checkRuns(e.policy); f != nil {
			return Changed{}, f
		}
	}
	if c.Op == PutSchedule && e.rules.growthNeedsQuota {
		if err := e.checkGrowth(s.growth(old)); err != nil {
			return Changed{}, err
		}
	}
	if c.AwaitPlan && exists && stored.indexed() && stored.PlannedMS < e.clockMS && !c.keepsPlan(&stored) {
		return Changed{}, fault.New(fault.Conflict, "schedule %q may have overdue runs that are not published yet",
			c.Name)
	}
	if e.mayHaveLocks {
		var items []Item
		for _, handle := range stored.handles() {
			items = append(items, Item{Partition: c.Partition, Cancel: &Ref{Position: handle}})
		}
		if err := lockedFor(env, items); err != nil {
			return Changed{}, err
		}
	}
	if err := c.changeRuns(&e.editor, &stored, s); err != nil {
		return Changed{}, fatal(err)
	}
	if err := e.replaceSchedule(old, s); err != nil {
		return Changed{}, fatal(err)
	}
	if s != nil && s.indexed() {
		result.Position.DueMS = s.PlannedMS
	}
	return result, fatal(e.close())
}

func (c *ChangeSchedule) isNoop(s *Schedule) bool {
	switch c.Op {
	case PutSchedule:
		return c.Definition.equal(&s.Definition)
	case PauseSchedule:
		return s.Paused
	case ResumeSchedule:
		return !s.Paused
	}
	return false
}

// keepsPlan reports whether the change affects neither the times of a schedule's runs nor when they
// are published.
func (c *ChangeSchedule) keepsPlan(old *Schedule) bool {
	return c.Op == PutSchedule && c.Definition.Rule == old.Rule && c.Definition.NoOverlap == old.NoOverlap
}

// applyTo returns the schedule after the change, or nil after a deletion. `old` is nil if the
// schedule does not exist yet.
func (c *ChangeSchedule) applyTo(old *Schedule, clockMS int64, at base.Timestamp) *Schedule {
	s := &Schedule{Name: c.Name, Version: at, PlannedMS: clockMS}
	if old != nil {
		s.Definition = old.Definition
		s.Paused = old.Paused
		s.Skipped = old.Skipped
		s.SpentMS = old.SpentMS
	}
	switch c.Op {
	case PutSchedule:
		s.Definition = c.Definition
		if old != nil && c.keepsPlan(old) {
			s.PlannedMS = old.PlannedMS
			s.Pending = old.Pending
		}
	case PauseSchedule, ResumeSchedule:
		s.Paused = c.Op == PauseSchedule
	case DeleteSchedule:
		return nil
	}
	if old != nil && s.NoOverlap {
		s.LastRun = old.LastRun
	}
	return s
}

// changeRuns applies the change to the published runs of the schedule `old`. s is nil for a
// deletion.
func (c *ChangeSchedule) changeRuns(e *editor, old, s *Schedule) error {
	var deletedMS []int64
	for _, handle := range old.handles() {
		deleted, err := c.changeRun(e, handle, old, s)
		if err != nil {
			return err
		}
		if deleted {
			deletedMS = append(deletedMS, handle.DueMS)
		}
	}
	// A postponed run is spent only because its event exists. Once the change has deleted that
	// event, a Plan must publish the run again. The handle of a future run has its scheduled time.
	if s != nil && e.rules.forgetMoves {
		s.SpentMS = slices.DeleteFunc(s.SpentMS, func(ms int64) bool { return slices.Contains(deletedMS, ms) })
	}
	return nil
}

// changeRun applies the change to one published run, and records in s what must be remembered about
// that run. It reports whether it has deleted the run's event.
func (c *ChangeSchedule) changeRun(e *editor, handle base.Position, old, s *Schedule) (deleted bool, err error) {
	ev, size, _, err := e.changeable(&Ref{Position: handle})
	if err != nil {
		return false, err
	}
	// replanned is set if the run's scheduled time is still to come, so that a Plan could publish
	// it again.
	replanned := handle == old.Pending && old.PlannedMS > e.clockMS && !c.keepsPlan(old)
	pending := size > 0 && ev.mutable(e.clockMS)
	if pending && (c.Op != PutSchedule || (replanned && ev.Position == ev.Handle)) {
		return true, e.remove(&ev, size)
	}
	// A user has moved or cancelled such a run. A run that fired early looks like a cancelled one
	// once retention has deleted its event, so none of them is repeated.
	if replanned && s != nil {
		s.SpentMS = append(s.SpentMS[max(0, len(s.SpentMS)-maxMoved+1):], old.PlannedMS)
	}
	if pending && handle != s.Pending {
		s.Postponed = append(s.Postponed, handle)
	}
	if !pending || s.sameEvent(&old.Definition) {
		return false, nil
	}
	// The run stays where it is, and gets the new payload and headers.
	ev.Revision = s.Version
	ev.Payload = s.Payload
	ev.Headers = slices.Concat(s.Headers, automaticHeaders(ev.Headers))
	e.value = appendEvent(e.value[:0], &ev)
	e.meta.sub(e.sum(&ev, size))
	e.meta.add(e.sum(&ev, len(e.value)))
	return false, e.v.Set(e.p.eventKey(ev.Position), e.value)
}

// growth returns the number of bytes that the pending runs gain when s replaces the schedule `old`,
// which may be nil. The next run counts even if it is not published yet, because a Plan is exempt
// from the quota.
func (s *Schedule) growth(old *Schedule) int64 {
	run := s.run(s.PlannedMS)
	if old == nil {
		return int64(run.Contents())
	}
	oldRun := old.run(s.PlannedMS)
	return int64(run.Contents()-oldRun.Contents()) * int64(1+len(old.Postponed))
}

// checkRuns returns an error if the schedule's runs would not be valid events of the topic.
func (s *Schedule) checkRuns(policy *base.TopicPolicy) *fault.Error {
	if f := s.Check(s.Name); f != nil {
		return f
	}
	run := s.run(s.PlannedMS)
	n := uint64(run.Contents())
	if limit := policy.MaxEventBytes; limit > 0 && n > limit {
		return fault.New(fault.TooLarge,
			"each run would be an event of %d bytes, which exceeds the topic's limit of %d", n, limit).
			WithRemedy("use a smaller payload, or raise max_event_bytes")
	}
	return nil
}
