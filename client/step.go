package client

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"reflect"
	"runtime"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Step runs f, and stores its value as JSON in the job's record. A later attempt of the job gets
// that value without running f. The value is always decoded from its JSON, also the first time.
//
// If f fails, Step stores nothing and returns the error. So do all blocked and later steps, sleeps
// and waits of the attempt, which can succeed only if there are none. To continue after an error,
// handle it inside f and return it as a value.
//
// ctx must derive from the context of a worker's handler. An attempt may use each name once. Steps
// may run concurrently, but f must not contain steps, sleeps or waits.
//
// f runs at least once; see [IdempotencyKey]. During an outage, Step waits for as long as the
// worker has the job.
func Step[T any](ctx context.Context, name string, f func(context.Context) (T, error)) (T, error) {
	return withStep(ctx, kindStep, name, func(s *step) (zero T, _ error) {
		if s.stored == nil {
			value, err := evaluate(ctx, s, f)
			if err != nil {
				return zero, err
			}
			if err := s.store(value); err != nil {
				return zero, err
			}
		}
		return decodeValue[T](s.valueName(), s.stored.Value)
	})
}

// TxStep is a [Step] that runs f as [Client.Update] does. The transaction's changes and the step's
// value commit together, and so take effect exactly once. f itself may run several times.
func TxStep[T any](ctx context.Context, name string, f func(context.Context, *Tx) (T, error)) (T, error) {
	return withStep(ctx, kindStep, name, func(s *step) (T, error) { return transact(ctx, s, f) })
}

type stepKey struct{}

// IdempotencyKey returns a key by which an outside service can recognize a repeated step. It is the
// same in all attempts, and differs between steps, jobs and clusters. It is empty unless ctx
// derives from the context of a step's function.
func IdempotencyKey(ctx context.Context) string {
	s, ok := ctx.Value(stepKey{}).(*step)
	if !ok {
		return ""
	}
	sum := sha256.Sum256([]byte(s.name))
	return fmt.Sprintf("%s-%x", s.record.Key, sum[:8])
}

// step is one use of a name in a job's record.
type step struct {
	job    *job
	kind   stepKind
	name   string
	record *almanacv1.JobRecord // as of the step's start
	stored *almanacv1.JobStep   // nil while the name is free
}

// withStep runs the body of a step, sleep or wait.
func withStep[T any](ctx context.Context, kind stepKind, name string, body func(*step) (T, error)) (v T, err error) {
	j, err := jobOf(ctx)
	if err != nil {
		return v, err
	}
	if outer, ok := ctx.Value(stepKey{}).(*step); ok && outer.job == j {
		return v, errNestedStep()
	}
	if err := j.calls.enter(name); err != nil {
		if kind == kindStep && errors.Is(err, ErrSuspended) {
			j.noteIfSkipped(name)
		}
		return v, err
	}
	defer j.calls.leave(j.showFailures)
	returned := false
	defer func() {
		if !returned { // The handler may recover.
			j.calls.fail(name, fmt.Errorf("the %s %q panicked", kind, name))
		}
	}()
	s, err := j.openStep(ctx, kind, name)
	if err == nil {
		v, err = body(s)
	}
	returned = true
	if err != nil && j.held.Err() != nil {
		j.calls.interrupt(context.Cause(j.held))
	} else if err != nil {
		j.calls.fail(name, err)
	}
	return v, err
}

// noteIfSkipped records a step that the suspension has kept from running, because the job may be
// waiting for its effect.
func (j *job) noteIfSkipped(name string) {
	record, _ := j.load() // Without the record, the step counts as new.
	if stored, _ := findStep(record.GetSteps(), kindStep, name); stored != nil {
		return
	}
	if !j.skipped.Swap(true) {
		j.sub.c.warn(fmt.Sprintf("the step %q has not run, because job %q of topic %q was already suspended; "+
			"run it before the sleep or wait, or move the slow work that precedes it into a step",
			name, j.event.MessageID, j.event.Topic))
	}
}

func (j *job) openStep(ctx context.Context, kind stepKind, name string) (*step, error) {
	if err := errors.Join(ctx.Err(), j.Err()); err != nil {
		return nil, rpcerr.FromContext(err)
	}
	if err := j.calls.claim(name); err != nil {
		return nil, err
	}
	record, err := j.load()
	if err != nil {
		return nil, err
	}
	stored, err := findStep(record.Steps, kind, name)
	return &step{job: j, kind: kind, name: name, record: record, stored: stored}, err
}

func (s *step) valueName() string { return fmt.Sprintf("the value of step %q", s.name) }

// store writes the step's value, and sets s.stored to the value that was written first.
func (s *step) store(value []byte) error {
	outcome, err := s.write(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Value: value})
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_DONE {
		s.stored = &almanacv1.JobStep{Value: value}
	}
	return err
}

// write sends a write under the step's name. If it is a duplicate, write sets s.stored.
func (s *step) write(w *almanacv1.RecordWrite) (almanacv1.RecordOutcome, error) {
	w.Name = s.name
	outcome, err := s.job.write(s.job, w)
	if err == nil && s.stored == nil {
		s.job.failures.Store(0)
	}
	if outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_DUPLICATE {
		return outcome, err
	}
	err = s.refresh()
	if err == nil && s.stored == nil { // The job has ended, and a replay has restarted it.
		err = s.job.lose()
	}
	return outcome, err
}

// refresh reads s.stored again.
func (s *step) refresh() error {
	record, err := s.job.reload()
	if err != nil {
		return err
	}
	s.stored, err = findStep(record.Steps, s.kind, s.name)
	return err
}

// evaluate calls a step's function, and encodes its value.
func evaluate[T any](ctx context.Context, s *step, f func(context.Context) (T, error)) (value []byte, err error) {
	var v T
	callStepFunction(func() { v, err = f(context.WithValue(ctx, stepKey{}, s)) })
	if err != nil {
		return nil, err
	}
	s.job.sub.c.warnIfLossy(v)
	value, err = encodeValue(s.valueName(), &v, maxValueBytes)
	if err != nil {
		return nil, unstorable(err)
	}
	// Once stored, a value that cannot be decoded would fail all later attempts too.
	if _, err := decodeValue[T](s.valueName(), value); err != nil {
		return nil, unstorable(err)
	}
	return value, nil
}

// transact is the body of TxStep.
func transact[T any](ctx context.Context, s *step, f func(context.Context, *Tx) (T, error)) (zero T, _ error) {
	for n := 0; s.stored == nil; n++ {
		again, failure := s.commit(ctx, func(tx *Tx) ([]byte, error) {
			return evaluate(ctx, s, func(ctx context.Context) (T, error) { return f(ctx, tx) })
		})
		if failure == nil {
			break
		}
		// Any failure, even one of f, may be the effect of an earlier commit of this step.
		if err := s.refresh(); err != nil {
			return zero, err
		}
		if s.stored != nil {
			break
		}
		if !again || s.job.sub.c.pool.Pause(ctx, n, nil) != nil {
			return zero, failure
		}
	}
	return decodeValue[T](s.valueName(), s.stored.Value)
}

// commit runs a transaction that also stores the value of f. After an error, it reports whether
// the cause is an outage.
func (s *step) commit(ctx context.Context, f func(*Tx) ([]byte, error)) (again bool, err error) {
	j := s.job
	item := &almanacv1.TxnStep{Topic: j.event.Topic, Group: j.event.group, Name: s.name}
	item.DeliveryId, err = j.deliveryID()
	if err != nil {
		return false, err
	}
	var own, readErr error
	_, err = j.sub.c.update(ctx, func(tx *Tx) error {
		item.Value, own = f(tx)
		readErr = tx.readErr
		if own != nil {
			return errFunctionFailed // as in consumer.step
		}
		return tx.addEventOp(1, nil, txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Step{Step: item}}})
	})
	if own != nil {
		return retry.ClusterDown(readErr), own
	}
	if rejectedAsLate(err) {
		return false, j.lose()
	}
	if rpcerr.RejectedFor(err) == ReasonTooLarge {
		return false, unstorable(err)
	}
	if err != nil {
		return retry.ClusterDown(err), err
	}
	s.stored = &almanacv1.JobStep{Value: item.Value}
	j.failures.Store(0)
	return false, nil
}

// rejectedAsLate reports whether a commit failed because the delivery of its step had ended. A
// signal for a missing event has the same answer, but also a reason.
func rejectedAsLate(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Refused != nil && e.Refused.Answer == "late" && e.Refused.Reason == ""
}

func errNestedStep() *Error {
	return rpcerr.Invalid("the function of a step must not contain steps, sleeps or waits")
}

// callStepFunction marks the stack for insideStepFunction.
//
//go:noinline
func callStepFunction(f func()) { f() }

// insideStepFunction detects a nested call that uses the handler's context instead of the step's.
// A sleep would otherwise wait forever for the step that contains it.
func insideStepFunction() bool {
	marker := reflect.ValueOf(callStepFunction).Pointer()
	var stack [128]uintptr
	for _, pc := range stack[:runtime.Callers(0, stack[:])] {
		if f := runtime.FuncForPC(pc); f != nil && f.Entry() == marker {
			return true
		}
	}
	return false
}
