package steps

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Kind says which function has stored a name.
type Kind string

// These are the kinds of entries.
const (
	KindStep  Kind = "step"
	KindSleep Kind = "sleep"
	KindWait  Kind = "wait"
)

var stepKinds = map[almanacv1.StepState]Kind{
	almanacv1.StepState_STEP_STATE_DONE:      KindStep,
	almanacv1.StepState_STEP_STATE_SLEEPING:  KindSleep,
	almanacv1.StepState_STEP_STATE_SLEPT:     KindSleep,
	almanacv1.StepState_STEP_STATE_WAITING:   KindWait,
	almanacv1.StepState_STEP_STATE_SIGNALLED: KindWait,
	almanacv1.StepState_STEP_STATE_TIMED_OUT: KindWait,
}

// findStep returns the entry with a name, or nil. It fails if the entry is of another kind.
func findStep(list []*almanacv1.JobStep, kind Kind, name string) (*almanacv1.JobStep, error) {
	i := slices.IndexFunc(list, func(s *almanacv1.JobStep) bool { return s.Name == name })
	if i < 0 {
		return nil, nil
	}
	if stored := stepKinds[list[i].State]; stored != kind {
		return nil, rpcerr.Invalid("cannot use the name %q for a %s: the job has stored it as a %s", name, kind, stored)
	}
	return list[i], nil
}

// Entry is one use of a name in a job's record: a step, sleep or wait.
type Entry struct {
	Name   string
	Stored *almanacv1.JobStep // nil while the name is free

	of     *Record
	kind   Kind
	record *almanacv1.JobRecord // as of the step's start
}

// Open looks up a name. It fails if the job has stored that as another kind.
func (r *Record) Open(kind Kind, name string) (*Entry, error) {
	record, err := r.load()
	if err != nil {
		return nil, err
	}
	stored, err := findStep(record.Steps, kind, name)
	return &Entry{Name: name, Stored: stored, of: r, kind: kind, record: record}, err
}

// IdempotencyKey is the same in all attempts, and differs between steps, jobs and clusters.
func (s *Entry) IdempotencyKey() string { return IdempotencyKey(s.record.Key, s.Name) }

// IdempotencyKey derives the key of a step from that of its job.
func IdempotencyKey(jobKey, name string) string {
	sum := sha256.Sum256([]byte(name))
	return fmt.Sprintf("%s-%x", jobKey, sum[:8])
}

// Store writes the step's value, and sets s.Stored to the value that was written first.
func (s *Entry) Store(value []byte) error {
	outcome, err := s.write(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Value: value})
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_DONE {
		s.Stored = &almanacv1.JobStep{Value: value}
	}
	return err
}

// write sends a write under the step's name. If it is a duplicate, write sets s.Stored.
func (s *Entry) write(w *almanacv1.RecordWrite) (almanacv1.RecordOutcome, error) {
	w.Name = s.Name
	outcome, err := s.of.Write(s.of.Job, w)
	if err == nil && s.Stored == nil {
		s.of.Job.Advanced()
	}
	if outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_DUPLICATE {
		return outcome, err
	}
	err = s.Refresh()
	if err == nil && s.Stored == nil { // The job has ended, and a replay has restarted it.
		err = s.of.Job.Lose()
	}
	return outcome, err
}

// Refresh reads s.Stored again.
func (s *Entry) Refresh() error {
	record, err := s.of.reload()
	if err != nil {
		return err
	}
	s.Stored, err = findStep(record.Steps, s.kind, s.Name)
	return err
}

// Wait starts or checks a sleep or a wait, and suspends the job unless that is over.
func (s *Entry) Wait(ctx context.Context, g *Gate, w *almanacv1.RecordWrite) (signalled bool, err error) {
	switch s.Stored.GetState() {
	case almanacv1.StepState_STEP_STATE_SIGNALLED:
		return true, nil
	case almanacv1.StepState_STEP_STATE_SLEPT, almanacv1.StepState_STEP_STATE_TIMED_OUT:
		return false, nil
	}
	var outcome almanacv1.RecordOutcome
	isOver := func() (_ bool, err error) {
		outcome, err = s.write(w)
		return outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_WAITING, err
	}
	over, err := isOver()
	if err == nil && !over {
		err = g.Block(ctx, s.Name, 0, isOver)
	}
	return outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_SIGNALLED, err
}

// Signal returns the signal that has ended a wait.
func (s *Entry) Signal() (*almanacv1.JobStep, error) {
	if signal, err := findStep(s.record.Signals, KindStep, s.Name); signal != nil || err != nil {
		return signal, err
	}
	record, err := s.of.reload()
	if err != nil {
		return nil, err
	}
	if signal, err := findStep(record.Signals, KindStep, s.Name); signal != nil || err != nil {
		return signal, err
	}
	return nil, &rpcerr.Error{
		Reason: rpcerr.ReasonInternal, Message: fmt.Sprintf("the job's record lacks its signal %q", s.Name),
	}
}

// Age returns how long before this attempt the step was stored.
func (s *Entry) Age() time.Duration {
	if s.Stored.AtMs == 0 {
		return 0
	}
	return wire.Duration(s.record.NowMs - s.Stored.AtMs)
}
