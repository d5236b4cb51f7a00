package client

import (
	"context"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Sleep pauses a job for up to 365 days, counted from the first call with this name. Until then, it
// returns [ErrSuspended], and the job occupies no worker. Afterwards, the handler runs again from
// its start, and Sleep returns nil. The rules for ctx and the name are those of [Step].
//
// Sleep suspends the job once no step has run for 100 ms, so other goroutines of the handler must
// do all slow work inside steps. Until then, it blocks, and checks every second whether it is over.
func Sleep(ctx context.Context, name string, d time.Duration) error {
	w := &almanacv1.RecordWrite{
		Action: almanacv1.RecordAction_RECORD_ACTION_SLEEP, DurationMs: new(wire.Millis(max(d, 0))),
	}
	_, err := withStep(ctx, kindSleep, name, func(s *step) (bool, error) { return s.wait(ctx, w) })
	return err
}

// WaitFor returns the value of the job's signal with this name; see [Events.SendSignal]. Until the
// signal arrives, it suspends the job as [Sleep] does. If the timeout passes first, `received` is
// false. A timeout of 0 means none, and a negative one has already passed.
func WaitFor[T any](ctx context.Context, name string, timeout time.Duration) (value T, received bool, err error) {
	w := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_WAIT}
	if timeout != 0 {
		w.DurationMs = new(wire.Millis(max(timeout, 0)))
	}
	value, err = withStep(ctx, kindWait, name, func(s *step) (zero T, _ error) {
		if signalled, err := s.wait(ctx, w); !signalled || err != nil {
			return zero, err
		}
		signal, err := s.signal()
		if err != nil {
			return zero, err
		}
		received = true
		s.job.sub.c.warnIfLossy(zero)
		return decodeValue[T](fmt.Sprintf("the value of signal %q", name), signal.Value)
	})
	return value, received, err
}

// wait starts or checks a sleep or a wait, and suspends the job unless that is over.
func (s *step) wait(ctx context.Context, w *almanacv1.RecordWrite) (signalled bool, err error) {
	switch s.stored.GetState() {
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
		err = s.job.calls.block(ctx, s.name, 0, isOver)
	}
	return outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_SIGNALLED, err
}

// signal returns the signal that has ended a wait.
func (s *step) signal() (*almanacv1.JobStep, error) {
	if signal, err := findStep(s.record.Signals, kindStep, s.name); signal != nil || err != nil {
		return signal, err
	}
	record, err := s.job.reload()
	if err != nil {
		return nil, err
	}
	if signal, err := findStep(record.Signals, kindStep, s.name); signal != nil || err != nil {
		return signal, err
	}
	return nil, &Error{Reason: ReasonInternal, Message: fmt.Sprintf("the job's record lacks its signal %q", s.name)}
}
