package client

import (
	"context"
	"errors"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/workflow"
)

// LastAttempt reports whether a failure now would make the job dead. Once it has reported that,
// any failure of this attempt is final, even after a new step, which otherwise restarts the count
// of attempts. Any goroutine of the handler may call it.
//
// In [Middleware], once `next` has returned an error, it reports whether that error makes the job
// dead. It is then true for an error of [GiveUp], and false for a snooze or a suspension.
//
// Inside a workflow's step, it compares the job's failures with the workflow's attempts, and
// ignores [StepAttempts]. To react to a step's last failure, handle its [*StepError].
//
// [Events.Work] knows the number of attempts only if the job states its own, or if
// SubscribeOptions.Policy states MaxAttempts. Otherwise, and outside a worker, the result is false.
// A job that reaches its group's limit of deliveries, or that dies of crashes, becomes dead without
// such notice. So does a job whose next attempt would be after its expiry.
func (e *Event) LastAttempt() bool {
	j := e.job
	if j == nil {
		return false
	}
	err := errPossibleFailure
	if returned := j.returned.Load(); returned != nil {
		err = *returned
	}
	if j.timedOut() {
		err = ErrJobTimeout
	}
	err = j.outcome(err)
	_, suspended := errors.AsType[*steps.Suspension](err)
	_, cancelled := errors.AsType[*workflow.Cancellation](err)
	if suspended || cancelled {
		return false
	}
	interrupted := j.held.Err() != nil
	last := j.isFinal(j.classify(err, interrupted))
	if last && !e.IsWorkflow() { // A workflow must still be able to retry the steps that clean up.
		j.reportedLast.Store(true)
	}
	return last
}

// errPossibleFailure stands for an ordinary error that the handler has not returned yet.
var errPossibleFailure = errors.New("the handler may fail")

// isFinal reports whether the results of classify make the job dead.
func (j *job) isFinal(failed bool, err error) bool {
	limit := j.plan.maxAttempts
	reachesLimit := failed && limit != 0 && j.failures.Load()+1 >= limit
	return reachesLimit || nackFor(err).GiveUp
}

// notingError wraps the function that a middleware calls, so that LastAttempt sees its error.
func (j *job) notingError(next func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		j.returned.Store(nil) // The middleware may be calling it for a second time.
		err := next(ctx)
		if err == nil {
			j.returned.Store(nil) // An inner middleware may have discarded an error.
			return nil
		}
		j.returned.Store(&err)
		return err
	}
}
