package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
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
	// Marked is set if the range might contain transaction locks. It is not encoded in the command.
	Marked bool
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
// A change deletes the schedule's pending runs. The command is
// rejected with fault.Locked if a transaction has locked one, and with fault.TooLarge or
// fault.Invalid if the definition violates a limit. Every other error is fatal.
func ApplyChangeSchedule(
	v storage.View, clock, at base.Timestamp, policy *base.TopicPolicy, c *ChangeSchedule,
) (Changed, error) {
	e := editor{v: v, policy: policy, clockMS: clock.Millis()}
	if err := e.open(c.Partition); err != nil {
		return Changed{}, fatal(err)
	}
	stored, exists, err := e.p.readSchedule(v, c.Name)
	switch {
	case err != nil:
		return Changed{}, fatal(err)
	case !exists && c.Op != PutSchedule:
		return Changed{Result: ResultNotFound}, nil
	case exists && c.isNoop(&stored):
		return Changed{Result: ResultUnchanged}, nil
	}
	old, result := &stored, Changed{Result: ResultUpdated}
	if !exists {
		old, result.Result = nil, ResultCreated
	}
	s := c.applyTo(old, e.clockMS, at)
	if c.Op == PutSchedule {
		if f := s.checkRuns(policy); f != nil {
			return Changed{}, f
		}
	}
	if c.AwaitPlan && exists && stored.indexed() && stored.PlannedMS < e.clockMS &&
		(s == nil || s.Paused || s.PlannedMS != stored.PlannedMS) {
		return Changed{}, fault.New(fault.Conflict, "schedule %q may have overdue runs that are not published yet",
			c.Name)
	}
	handles := stored.handles()
	if c.Marked {
		items := make([]Item, len(handles))
		for i := range handles {
			items[i] = Item{Partition: c.Partition, Cancel: &Ref{Position: handles[i]}}
		}
		if err := lockedFor(v, clock, items); err != nil {
			return Changed{}, err
		}
	}
	var last ChangeResult
	for _, handle := range handles {
		if last, err = e.removeIfPending(handle); err != nil {
			return Changed{}, fatal(err)
		}
	}
	// A run that a user has moved to an earlier time has already happened, and must not be
	// repeated. A run that a user has cancelled comes back after a resume, but not with a new
	// payload.
	if s != nil && s.Rule == stored.Rule && stored.PlannedMS > e.clockMS && stored.Pending != (base.Position{}) &&
		(last == ResultDue || last == ResultNotFound && c.Op == PutSchedule) {
		s.PlannedMS, s.Pending = stored.PlannedMS, stored.Pending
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
	return c.Op == PutSchedule && c.Definition.equal(&s.Definition) ||
		c.Op == PauseSchedule && s.Paused || c.Op == ResumeSchedule && !s.Paused
}

// applyTo returns the schedule after the change, or nil after a deletion. `old` is nil if the
// schedule does not exist yet.
func (c *ChangeSchedule) applyTo(old *Schedule, clockMS int64, at base.Timestamp) *Schedule {
	s := &Schedule{Name: c.Name, Version: at, PlannedMS: clockMS}
	if old != nil {
		s.Definition, s.Paused, s.Skipped = old.Definition, old.Paused, old.Skipped
	}
	switch c.Op {
	case PutSchedule:
		s.Definition = c.Definition
		// A new payload must not cost the runs that the leader has not planned yet.
		if old != nil && !old.Paused && old.Rule == s.Rule {
			s.PlannedMS = min(old.PlannedMS, clockMS)
		}
	case PauseSchedule, ResumeSchedule:
		s.Paused = c.Op == PauseSchedule
	case DeleteSchedule:
		return nil
	}
	return s
}

// checkRuns returns an error if the schedule's runs would not be valid events of the topic.
func (s *Schedule) checkRuns(policy *base.TopicPolicy) *fault.Error {
	if f := s.Check(s.Name); f != nil {
		return f
	}
	run := s.run(s.PlannedMS)
	if n, limit := uint64(run.Contents()), policy.MaxEventBytes; limit > 0 && n > limit {
		return fault.New(fault.TooLarge,
			"each run would be an event of %d bytes, which exceeds the topic's limit of %d", n, limit).
			WithRemedy("use a smaller payload, or raise max_event_bytes")
	}
	return nil
}

// removeIfPending deletes an event if it is pending. It returns ResultCancelled, ResultDue or
// ResultNotFound.
func (e *editor) removeIfPending(handle base.Position) (ChangeResult, error) {
	ev, size, _, err := e.changeable(&Ref{Position: handle})
	if size == 0 || err != nil {
		return ResultNotFound, err
	}
	if !ev.mutable(e.clockMS) {
		return ResultDue, nil
	}
	return ResultCancelled, e.remove(&ev, size)
}
