package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// end starts the record's retention. An earlier outcome stays.
func (r *jobRecord) end(outcome JobStatus, nowMS int64) {
	r.outcome = cmp.Or(r.outcome, outcome)
	r.checkMS = 0
	r.endedMS = max(nowMS, 1)
}

// endRecord gives a job's record its outcome, if it has none.
func (s *settler) endRecord(pos base.Position, outcome JobStatus) error {
	r, err := s.records().get(pos)
	if err != nil {
		return err
	}
	if r == nil || r.outcome != 0 {
		return nil
	}
	return s.setOutcome(r, outcome)
}

// setOutcome leaves the start of the retention to the next sweep, which knows the time. The clock
// of an idle range stands still.
func (s *settler) setOutcome(r *jobRecord, outcome JobStatus) error {
	r.outcome = outcome
	r.expired = false
	r.checkMS = max(s.clockMS, 1)
	r.endedMS = 0
	return s.records().put(r)
}

// cancelRecord marks a job's record as cancelled, unless the job had already ended.
func (s *settler) cancelRecord(pos base.Position) error {
	r, err := s.records().get(pos)
	if err != nil {
		return err
	}
	if r == nil || r.expired {
		return nil
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if err != nil {
		return err
	}
	if state.DeliveryState == Acked {
		return nil
	}
	event, err := s.eventToKeep(r)
	if err != nil {
		return err
	}
	if err := s.keepEvent(r, event); err != nil {
		return err
	}
	// A replayed job may still have the result of its earlier run.
	r.hasResult = false
	r.result = nil
	return s.setOutcome(r, StatusCancelled)
}

// purgeDeadLetters deletes the dead letters of a job that has succeeded after a replay or a reset.
// A redrive would repeat its steps.
func (s *settler) purgeDeadLetters(pos base.Position) error {
	purger := newRedriver(s.Env, s.p, &s.g)
	err := s.p.eachCopy(s.v, &s.g, pos, func(d *DeadLetter) error {
		_, _, err := purger.redriveOrPurge(d.Number, false)
		return err
	})
	if err != nil {
		return err
	}
	s.g = purger.g
	return nil
}

// endSettledRecords updates the records of the jobs that a batch has acked or dead-lettered.
func (s *settler) endSettledRecords(b *SettleBatch, outcomes []Outcome) error {
	if !s.g.HasWrittenRecords() && !s.ackedRetry {
		return nil // One failure must not make all later acks of its group dearer.
	}
	for i := 0; i < len(outcomes) && s.g.RecordBytes > 0; i++ {
		if outcomes[i] != Done && outcomes[i] != Dead {
			continue
		}
		if err := s.endSettledRecord(b, i, outcomes[i]); err != nil {
			return err
		}
	}
	return nil
}

// endSettledRecord updates the record for the i-th outcome of a batch.
func (s *settler) endSettledRecord(b *SettleBatch, i int, outcome Outcome) error {
	pos, _, _ := b.delivery(i)
	r, err := s.records().get(pos)
	if err != nil {
		return err
	}
	if r == nil || (r.outcome == StatusCancelled && !r.expired) {
		return nil
	}
	if r.outcome != 0 { // The record is from before a replay, whose run has written nothing.
		return s.records().remove(r)
	}
	if outcome != Done {
		return nil
	}
	attempt, err := s.ackedAttempt(b, i)
	if err != nil {
		return err
	}
	if err := s.addAttempt(r, attempt); err != nil {
		return err
	}
	if r.onlyAttempts {
		return s.succeedUnlessDead(r)
	}
	if err := s.succeed(r); err != nil {
		return err
	}
	return s.purgeDeadLetters(pos)
}

// succeed ends the record of an acked job, at the end of its last attempt if that is known.
func (s *settler) succeed(r *jobRecord) error {
	endedMS := r.attempts.last.EndedMS
	if endedMS == 0 {
		return s.setOutcome(r, StatusSucceeded)
	}
	r.end(StatusSucceeded, endedMS)
	return s.records().put(r)
}

// succeedUnlessDead stores a record that has only attempts, after its job was acked. A replay
// leaves the dead letter of such a job in place, as it does for a job without a record.
func (s *settler) succeedUnlessDead(r *jobRecord) error {
	state, err := s.p.deliveryState(s.v, &s.g, r.position)
	if err != nil {
		return err
	}
	if state.DeliveryState == DeadLettered {
		return s.records().put(r)
	}
	return s.succeed(r)
}

// endPurgedRecord ends the record of a job whose dead letter was deleted, unless a replay has
// revived the job.
func (s *settler) endPurgedRecord(pos base.Position) error {
	if s.g.RecordBytes == 0 {
		return nil
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if err != nil {
		return err
	}
	if state.DeliveryState != Acked {
		return nil
	}
	return s.endRecord(pos, StatusFinished)
}

// mayRun reports whether an event is unfinished or dead in some group, or waits for its first
// group.
func (p *partition) mayRun(r storage.Reader, groups []Group, e *Event) (bool, error) {
	if e.Flags.Withdrawn() {
		return false, nil
	}
	for i := range groups {
		state, err := p.deliveryState(r, &groups[i], e.Position)
		if err != nil {
			return false, err
		}
		if state.DeliveryState != Acked {
			return true, nil
		}
	}
	return len(groups) == 0, nil
}
