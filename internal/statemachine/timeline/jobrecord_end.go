package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// end starts the record's retention. An earlier outcome stays.
func (r *jobRecord) end(outcome JobStatus, nowMS int64) {
	r.outcome = cmp.Or(r.outcome, outcome)
	r.checkMS, r.endedMS = 0, max(nowMS, 1)
}

// endRecord gives a job's record its outcome, if it has none.
func (s *settler) endRecord(pos base.Position, outcome JobStatus) error {
	r, err := s.records().get(pos)
	if r == nil || r.outcome != 0 {
		return err
	}
	return s.setOutcome(r, outcome)
}

// setOutcome leaves the start of the retention to the next sweep, which knows the time. The clock
// of an idle range stands still.
func (s *settler) setOutcome(r *jobRecord, outcome JobStatus) error {
	r.outcome = outcome
	r.checkMS, r.endedMS = max(s.clockMS, 1), 0
	return s.records().put(r)
}

// cancelRecord marks a job's record as cancelled, unless the job had already ended.
func (s *settler) cancelRecord(pos base.Position) error {
	r, err := s.records().get(pos)
	if r == nil {
		return err
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if state.DeliveryState == Acked || err != nil {
		return err
	}
	r.hasResult, r.result = false, nil // A replayed job may still have that of its earlier run.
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
	s.g = purger.g
	return err
}

// endSettledRecords updates the records of the jobs that a batch has acked or dead-lettered.
func (s *settler) endSettledRecords(b *SettleBatch, outcomes []Outcome) error {
	for i := 0; i < len(outcomes) && s.g.RecordBytes > 0; i++ {
		var pos base.Position
		switch outcomes[i] {
		case Done:
			pos = b.Acks[i]
		case Dead:
			pos = b.Failures[i-len(b.Acks)].Position
		default:
			continue
		}
		r, err := s.records().get(pos)
		switch {
		case r == nil || r.outcome == StatusCancelled:
		case r.outcome != 0: // The record is from before a replay, whose run has written nothing.
			err = s.records().remove(r)
		case outcomes[i] == Done:
			err = cmp.Or(s.endRecord(pos, StatusSucceeded), s.purgeDeadLetters(pos))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// endPurgedRecord ends the record of a job whose dead letter was deleted, unless a replay has
// revived the job.
func (s *settler) endPurgedRecord(pos base.Position) error {
	if s.g.RecordBytes == 0 {
		return nil
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if state.DeliveryState != Acked || err != nil {
		return err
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
		if state.DeliveryState != Acked || err != nil {
			return err == nil, err
		}
	}
	return len(groups) == 0, nil
}
