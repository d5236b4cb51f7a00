package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// This file keeps the attempts of a job in its record. "Attempts" in RECORDS.md explains the rules.

// MaxFailedAttempts is the number of failed attempts that a record keeps.
const MaxFailedAttempts = 10

// Execution is what only the leader knows of a delivery. The leader adds it to the command that
// ends the delivery. Each field is zero if it is unknown.
type Execution struct {
	StartedMS int64
	// EndedMS is in a command only for a plain ack. Other commands carry the oracle's time.
	EndedMS int64
	Worker  string
}

// AttemptOutcome is how an attempt has ended. The values are stored on disk, and equal those of the
// API.
type AttemptOutcome uint8

// These are the outcomes of an attempt. The API's enum describes them.
const (
	AttemptRunning AttemptOutcome = iota + 1
	AttemptSucceeded
	AttemptFailed
	AttemptMissedDeadline
	AttemptLost
	AttemptSnoozed
	AttemptCancelled
)

// Failed reports whether the attempt is one of the MaxFailedAttempts.
func (o AttemptOutcome) Failed() bool { return o >= AttemptFailed && o <= AttemptLost }

// attemptOutcome returns 0 for the kinds that end no attempt of an application.
func (k FailureKind) attemptOutcome() AttemptOutcome {
	switch k {
	case FailureNack, FailureGiveUp:
		return AttemptFailed
	case FailureOverdue:
		return AttemptMissedDeadline
	case FailureLost:
		return AttemptLost
	case FailureSnooze:
		return AttemptSnoozed
	}
	return 0
}

// Attempt is one delivery of a job to a worker.
type Attempt struct {
	Execution
	Outcome AttemptOutcome
	Error   string
}

// attemptOverhead estimates the size of an attempt's times and outcome.
const attemptOverhead = 16

func (a *Attempt) size() uint64 {
	if a.Outcome == 0 {
		return 0
	}
	return uint64(attemptOverhead + len(a.Worker) + len(a.Error))
}

// endedAt returns the attempt of an execution that has ended at the given time, which may be 0.
func (execution Execution) endedAt(ms int64, outcome AttemptOutcome, message string) *Attempt {
	execution.EndedMS = ms
	if ms != 0 {
		execution.EndedMS = max(ms, execution.StartedMS)
	}
	return &Attempt{Execution: execution, Outcome: outcome, Error: message[:min(len(message), MaxFailureError)]}
}

// attemptHistory is the part of a record that describes its attempts. The failed ones have their
// own keys, so that neither a step nor a further failure rewrites their errors.
type attemptHistory struct {
	failed      uint64  // the number of failed attempts, including those that are overwritten
	failedBytes uint64  // the size of the stored ones
	last        Attempt // zero if the last attempt has failed
}

// attemptKey returns the key of the n-th failed attempt. The keys form a ring buffer.
func (p *partition) attemptKey(g base.GroupID, pos base.Position, n uint64) []byte {
	p.buf = append(keys.AppendPosition(p.jobPrefix(g, kindAttempt), pos), byte(n%MaxFailedAttempts))
	return p.buf
}

func (p *partition) readFailedAttempt(r storage.Reader, g base.GroupID, pos base.Position, n uint64) (Attempt, error) {
	value, _, err := r.Get(p.attemptKey(g, pos, n))
	if err != nil {
		return Attempt{}, err
	}
	return decodeFailedAttempt(pos, value)
}

// readAttempts returns the attempts of a record, the oldest first. The record may be nil.
func (p *partition) readAttempts(r storage.Reader, g base.GroupID, record *jobRecord) (list []Attempt, err error) {
	if record == nil {
		return nil, nil
	}
	h := &record.attempts
	for n := h.failed - min(h.failed, MaxFailedAttempts); n < h.failed; n++ {
		a, err := p.readFailedAttempt(r, g, record.position, n)
		if err != nil {
			return nil, err
		}
		list = append(list, a)
	}
	if h.last.Outcome != 0 {
		list = append(list, h.last)
	}
	return list, nil
}

func (s recordSet) removeAttempts(r *jobRecord) error {
	for n := range min(r.attempts.failed, MaxFailedAttempts) {
		if err := s.v.Delete(s.p.attemptKey(s.owner, r.position, n)); err != nil {
			return err
		}
	}
	return nil
}

// addAttempt adds an attempt to a record. The caller must then store the record.
func (s *settler) addAttempt(r *jobRecord, a *Attempt) error {
	if !s.rules.attempts {
		return nil
	}
	h := &r.attempts
	if !a.Outcome.Failed() {
		h.last = *a
		return nil
	}
	if h.failed >= MaxFailedAttempts {
		oldest, err := s.p.readFailedAttempt(s.v, s.g.Group, r.position, h.failed)
		if err != nil {
			return err
		}
		h.failedBytes -= oldest.size()
	}
	value := appendFailedAttempt(nil, a)
	if err := s.v.Set(s.p.attemptKey(s.g.Group, r.position, h.failed), value); err != nil {
		return err
	}
	h.failed++
	h.failedBytes += a.size()
	h.last = Attempt{}
	return nil
}

// putWithAttempt adds an attempt to a record, and stores the record.
func (s *settler) putWithAttempt(r *jobRecord, a *Attempt) error {
	if err := s.addAttempt(r, a); err != nil {
		return err
	}
	return s.records().put(r)
}

// execution returns what the leader has added for the i-th outcome of a batch.
func (b *SettleBatch) execution(i int) Execution {
	if len(b.Executions) == 0 {
		return Execution{}
	}
	return b.Executions[i]
}

// ackedAttempt returns the attempt that the i-th ack of a batch has ended.
func (s *settler) ackedAttempt(b *SettleBatch, i int) (*Attempt, error) {
	execution := b.execution(i)
	if !s.prevalidated || !s.rules.attempts {
		return execution.endedAt(execution.EndedMS, AttemptSucceeded, ""), nil
	}
	// A transaction's ack has no Execution, but its prewrite has advanced the clock.
	a, err := s.assignment(b.Acks[i])
	if err != nil {
		return nil, err
	}
	if a.Attempt == b.Attempt(i) {
		execution = Execution{StartedMS: a.SinceMS, Worker: a.Name}
	}
	return execution.endedAt(s.clockMS, AttemptSucceeded, ""), nil
}

// recordUnsuccessful stores the attempts of a batch that have not succeeded.
func (s *settler) recordUnsuccessful(b *SettleBatch, outcomes []Outcome) error {
	if !s.rules.attempts {
		return nil
	}
	for i := range b.Acks {
		if outcomes[i] != Already {
			continue
		}
		execution := b.execution(i)
		if err := s.recordLateAnswer(b.Acks[i], execution, execution.EndedMS); err != nil {
			return err
		}
	}
	for i := len(b.Acks); i < len(outcomes); i++ {
		if err := s.recordFailure(&b.Failures[i-len(b.Acks)], b.execution(i), outcomes[i]); err != nil {
			return err
		}
	}
	return nil
}

func (s *settler) recordFailure(f *Failure, execution Execution, outcome Outcome) error {
	if f.Kind.attemptOutcome() == 0 {
		return nil
	}
	a := execution.endedAt(s.clockMS, f.Kind.attemptOutcome(), f.Error)
	switch outcome {
	case Already:
		return s.recordLateAnswer(f.Position, execution, s.clockMS)
	case Superseded, TooLate:
		return s.recordOfCancelled(f.Position, a)
	case Retrying, Dead:
		return s.recordOfUnfinished(f.Position, a, outcome)
	}
	return nil
}

// recordOfUnfinished stores an attempt of a job that is now in the retry list or dead.
func (s *settler) recordOfUnfinished(pos base.Position, a *Attempt, outcome Outcome) error {
	r, err := s.records().get(pos)
	if err != nil {
		return err
	}
	if r != nil {
		replacedJobDied := outcome == Dead && r.outcome == StatusCancelled
		if r.outcome == 0 || replacedJobDied {
			return s.putWithAttempt(r, a)
		}
	}
	e, err := s.p.findEvent(s.v, s.clockMS, &Ref{Position: pos})
	if err != nil || e == nil {
		return err
	}
	r, err = s.replaceRecord(r, e)
	if err != nil {
		return err
	}
	r.onlyAttempts = true
	return s.putWithAttempt(r, a)
}

// recordLateAnswer stores the attempt of a job that was cancelled while it ran. Only the leader
// knows that a delivery was still in flight, so a resent answer changes nothing.
func (s *settler) recordLateAnswer(pos base.Position, execution Execution, endedMS int64) error {
	if execution.StartedMS == 0 || !s.rules.attempts {
		return nil
	}
	e, err := s.p.findEvent(s.v, s.clockMS, &Ref{Position: pos})
	if err != nil {
		return err
	}
	if e == nil || !e.Flags.Withdrawn() {
		return nil
	}
	return s.recordOfCancelled(pos, execution.endedAt(endedMS, AttemptCancelled, ""))
}

// recordOfCancelled stores an attempt of a job that counts as cancelled in the group.
func (s *settler) recordOfCancelled(pos base.Position, a *Attempt) error {
	r, err := s.records().get(pos)
	if err != nil {
		return err
	}
	if r == nil {
		// The job's name may have passed to a successor, so no index must lead to this record.
		r = &jobRecord{position: pos, handle: pos, onlyAttempts: true}
		r.end(StatusCancelled, max(s.clockMS, a.EndedMS))
	}
	if r.outcome != StatusCancelled {
		return nil
	}
	return s.putWithAttempt(r, a)
}
