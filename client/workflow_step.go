package client

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/almanacdb/almanac/client/internal/workflow"
	"github.com/almanacdb/almanac/internal/core/history"
)

// StepError is the stored failure of a workflow's step. It does not wrap the original error, which
// a replay could not restore. To branch on an expected outcome, return that as the step's value.
// The fields are:
//
//	Step    string // the step's name
//	Type    string // the error's type, such as "*net.OpError", inside any GiveUp or fmt.Errorf
//	Message string // the error's text, cut to 4 KiB
type StepError = workflow.StepError

// StepOption configures a step of a workflow.
type StepOption func(*workflow.Call)

// StepAttempts limits how often a step may run and fail. The default, and the maximum, are the
// attempts of its workflow.
func StepAttempts(n uint32) StepOption { return func(c *workflow.Call) { c.Attempts = n } }

// StepTimeout limits each run of a step, instead of the timeout of its workflow. 0 means no limit
// of its own. At the limit, only this step's context ends. If the step then returns an error, it
// has failed once, with the [StepError] type "job_timeout". A late success counts as a success.
//
// A step that is still running 5 s later is abandoned, and has failed in the same way. Its effect
// can still follow its compensation. The abandoned steps of ten attempts hold no slot of the
// worker. Further ones keep their slots until they return.
func StepTimeout(d time.Duration) StepOption { return func(c *workflow.Call) { c.Timeout = d } }

// NotCancellable postpones a cancel until the step has ended. Every cleanup step needs it; see
// [ErrCancelled].
func NotCancellable() StepOption { return func(c *workflow.Call) { c.NotCancellable = true } }

// RunStep runs f at least once, and stores its value, which may have 255 KiB as JSON. A replay
// returns that value without running f, so f must not pass results through captured variables. The
// value is always decoded from its JSON, also the first time. See also [IdempotencyKey].
//
// If f fails or panics, the workflow pauses for its backoff, and f runs again. After the last
// attempt, or an error of [GiveUp], RunStep returns a [*StepError]. An error of [Retry] replaces
// the backoff, and one of [Snooze] counts as no attempt. The only other error is [ErrCancelled].
func RunStep[T any](
	flow *Flow, name string, f func(context.Context) (T, error), options ...StepOption,
) (value T, err error) {
	err = flow.All(NewStep(name, &value, f, options...))
	return value, err
}

// RunTx is a [RunStep] that runs f as [Client.Update] does. The transaction's changes and the
// step's value commit together, and so take effect exactly once. f itself may run several times.
func RunTx[T any](
	flow *Flow, name string, f func(context.Context, *Tx) (T, error), options ...StepOption,
) (zero T, _ error) {
	call := newStepCall(history.KindTransaction, name, options)
	call.Commit = flow.committer(func(ctx context.Context, tx *Tx, key string) ([]byte, error) {
		return evaluateInFlow(ctx, flow, name, key, func(ctx context.Context) (T, error) { return f(ctx, tx) })
	})
	if err := flow.await(call); err != nil {
		return zero, err
	}
	return storedValue[T](flow, call)
}

// ParallelStep is a step for [Flow.All].
type ParallelStep struct {
	newCall   func(*Flow) *workflow.Call
	setResult func(*Flow, *workflow.Call) error
	err       error
}

// NewStep prepares a step like that of [RunStep], but does not run it. If it succeeds, [Flow.All]
// assigns its value to *result. The pointer may be nil.
func NewStep[T any](name string, result *T, f func(context.Context) (T, error), options ...StepOption) *ParallelStep {
	newCall := func(flow *Flow) *workflow.Call {
		call := newStepCall(history.KindStep, name, options)
		call.Run = func(ctx context.Context, key string) ([]byte, error) {
			return evaluateInFlow(ctx, flow, name, key, f)
		}
		return call
	}
	setResult := func(flow *Flow, call *workflow.Call) (err error) {
		if result != nil {
			*result, err = storedValue[T](flow, call)
		}
		return err
	}
	return &ParallelStep{newCall: newCall, setResult: setResult}
}

// Err returns the step's own error, once [Flow.All] has returned.
func (s *ParallelStep) Err() error { return s.err }

// All runs steps in parallel, and waits until all have ended. It returns [ErrCancelled] if a cancel
// has ended any of them, and otherwise the error of the first one in the list that has failed.
func (f *Flow) All(steps ...*ParallelStep) error {
	calls := make([]*workflow.Call, len(steps))
	for i, s := range steps {
		calls[i] = s.newCall(f)
	}
	if err := f.awaitAll(calls...); err != nil {
		return err
	}
	var cancel, failure error
	for i, s := range steps {
		s.err = calls[i].Err()
		if s.err == nil {
			s.err = s.setResult(f, calls[i])
		}
		if errors.Is(s.err, ErrCancelled) {
			cancel = s.err
		}
		failure = cmp.Or(failure, s.err)
	}
	return cmp.Or(cancel, failure)
}

func newStepCall(kind history.Kind, name string, options []StepOption) *workflow.Call {
	call := &workflow.Call{Kind: kind, Name: name}
	for _, apply := range options {
		apply(call)
	}
	return call
}

// flowStep stands for a workflow's step in the context of its function.
type flowStep struct{ key string }

func (s flowStep) IdempotencyKey() string { return s.key }

// evaluateInFlow calls the function of a workflow's step, and encodes its value.
func evaluateInFlow[T any](
	ctx context.Context, flow *Flow, name, key string, f func(context.Context) (T, error),
) ([]byte, error) {
	ctx = context.WithValue(withOrigin(ctx, key), stepKey{}, flowStep{key})
	return computeStepValue(flow.attempt.Decoding(), name, workflow.MaxValueBytes, func() (T, error) { return f(ctx) })
}

// storedValue decodes the value of a step. If a deploy has changed its type, the function must not
// see an error, because it would compensate for a step that has succeeded.
func storedValue[T any](flow *Flow, call *workflow.Call) (T, error) {
	value, err := decodeValue[T](flow.attempt.DecodingOf[T](call.Value), stepValueName(call.Name), call.Value)
	if err != nil {
		return value, flow.attempt.Halt(workflow.ValueMismatch(err))
	}
	return value, nil
}

// committer returns a transaction that runs `body`, and stores an entry with its value.
func (f *Flow) committer(body func(ctx context.Context, tx *Tx, key string) ([]byte, error)) workflow.CommitFunc {
	return func(ctx context.Context, key, name string, encode func([]byte) ([]byte, error)) (bool, error) {
		return f.job.commitStep(ctx, name, func(tx *Tx) ([]byte, error) {
			value, err := body(ctx, tx, key)
			if err != nil {
				return nil, err
			}
			return encode(value)
		})
	}
}
