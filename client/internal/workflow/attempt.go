package workflow

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/internal/core/history"
)

// Job is the delivery of a workflow to a worker. Its reads and writes wait through outages.
type Job interface {
	// Load reads the job's record. A summary lacks the entries and the signals.
	Load(summary bool) (*almanacv1.JobRecord, error)
	// Store writes an entry, unless its name is taken.
	Store(name string, entry []byte, knownSignals uint32) (almanacv1.RecordOutcome, error)
	// Advanced is called for each new entry, which resets the job's count of failures.
	Advanced()
	// Pause waits before the n-th retry of a transaction.
	Pause(ctx context.Context, n int) error
	// Unanswered reports whether an earlier delivery has ended without an answer.
	Unanswered() bool
	// OwnAttempts returns the number that replaces the workflow's attempts for this job, or 0.
	OwnAttempts() uint32
	// Stopping reports whether the worker was asked to stop.
	Stopping() bool
	// Interrupted returns an error once the delivery is lost, or the stop timeout has expired.
	Interrupted() error
	// Limit returns the attempt's time limit, or nil.
	Limit() *Limit
	// Abandon keeps a slot of the worker for a step until it has returned. Any goroutine may call
	// it.
	Abandon(returned <-chan struct{})
	// Classify interprets the error of a step's function.
	Classify(err error) Verdict
	// Snooze returns the error of a step that snoozes.
	Snooze(delay time.Duration) error
	// LogFailure logs the final failure of a step, which does not fail the job.
	LogFailure(step string, err error)
	// Returned is called if the function has succeeded, with what the job's finish must state.
	Returned(*Finish)
	// Warn reports a likely mistake. The message continues a sentence whose subject is the job.
	Warn(message string)
}

// ErrYield ends an attempt whose job should run again at once, without counting a failure.
var ErrYield = fmt.Errorf("%w, possibly on another worker", steps.ErrSuspended)

// Cancellation wraps the error of a function that has accepted its cancel.
type Cancellation struct{ error }

func (c *Cancellation) Unwrap() error { return c.error }

// Attempt is one run of a workflow's function.
type Attempt struct {
	ctx      context.Context // that of the steps, with the attempt's time limit
	job      Job
	limit    *Limit
	attempts uint32 // of the workflow
	replay   *replay
	record   recordView
	run      history.Restart // zero in the first run
	decoding values.Decoding
	// converted means that the function has seen a value that 0.5.0 would decode differently.
	converted bool
	// restartEntry is the first entry of the next run, once the function has called Restart.
	restartEntry []byte
	// retrying counts the failures of open steps in earlier attempts. It also lists the steps that
	// have first failed in this one, with 0.
	retrying map[string]uint32
	// afterCrash means that a worker may have died in the steps that follow the last entry.
	afterCrash bool
	// combinesWrites means that the cluster has shown feature level 10, by reporting a write as up
	// to date.
	combinesWrites bool
	historyBytes   int
	ticks          <-chan time.Time // shared by all steps, so that a quick step needs no timer

	// Any goroutine may use the remaining fields.
	owner     string                // the ID of the function's goroutine
	halted    atomic.Pointer[error] // the first reason why the function must not continue
	replaying atomic.Bool
	inSteps   atomic.Int32 // number of steps whose functions are running, even if they are abandoned
}

// Run runs a function until it ends or must wait. It returns nil if the job has succeeded. An error
// is a *steps.Suspension, ErrYield, a *Cancellation, one of steps.Unstorable if the job must become
// dead, or else a failure of this attempt.
func Run(ctx context.Context, job Job, attempts uint32, function func(*Attempt) error) error {
	a := &Attempt{
		ctx: ctx, job: job, limit: job.Limit(), attempts: attempts, replay: newReplay(), retrying: map[string]uint32{},
	}
	if err := a.load(); err != nil {
		return err
	}
	a.replaying.Store(a.replay.inPast())
	err := isolate("the workflow", func() error {
		a.owner = goroutineID()
		a.register()
		defer a.unregister()
		return function(a)
	})
	if reason := a.haltReason(); reason != nil {
		return reason
	}
	return a.end(err)
}

// end handles the result of a function that has ended by itself.
func (a *Attempt) end(err error) error {
	if err != nil && a.ctx.Err() != nil { // The end of the context may have caused the error.
		return context.Cause(a.ctx)
	}
	if missing := a.replay.end(); missing != nil {
		if p, ok := errors.AsType[*Panic](err); ok { // Wrapping another error could make the job dead.
			return fmt.Errorf("%w (%w)", missing, p)
		}
		if err != nil {
			return fmt.Errorf("%w (the function has ended with: %v)", missing, err)
		}
		return missing
	}
	if err == nil && a.Restarting() {
		return a.restart()
	}
	if err == nil {
		if err := a.checkSkipped(); err != nil {
			return err
		}
		a.job.Returned(a.finish())
		return nil
	}
	if errors.Is(err, ErrCancelled) && a.replay.cancelled && !a.replay.reportsFailedCleanup(err) {
		return a.endCancelled(err)
	}
	return a.die(err)
}

// die lets a retry of the job repeat the failed steps to which the function has not reacted.
func (a *Attempt) die(cause error) error {
	r := a.replay
	var forget []string
	for _, c := range r.failed[r.permanent:] {
		forget = append(forget, c.id())
	}
	r.unstored = nil // Only guards can remain, and a retry may not reach them.
	if len(forget) == 0 {
		return steps.Unstorable(r.explainDeath(cause))
	}
	// If the history is full, the function's error is still the more useful one.
	if err := a.store(&history.Entry{Forget: forget}); err != nil && !steps.IsUnstorable(err) {
		return err
	}
	return steps.Unstorable(cause)
}

// Await makes a call, or several steps, and returns once all have outcomes. If that is not possible
// in this attempt, it ends the function's goroutine. Only other goroutines get an error.
func (a *Attempt) Await(calls ...*Call) error {
	if err := a.enter(); err != nil {
		return err
	}
	if err := a.resolve(calls); err != nil {
		return a.Halt(err)
	}
	a.replaying.Store(a.replay.inPast())
	return nil
}

// Changed reports whether the function takes the new path at a guard.
func (a *Attempt) Changed(name string) bool {
	if a.enter() != nil {
		return false
	}
	if err := steps.CheckName(name); err != nil {
		_ = a.Halt(err) // On this goroutine, Halt does not return.
	}
	return a.replay.changed(name, a.record.now())
}

// Replaying reports whether an earlier attempt has already passed the function's current place.
func (a *Attempt) Replaying() bool { return a.replaying.Load() }

// Halt ends the attempt with an error that the function cannot handle. It ends the function's
// goroutine, but returns the error to any other, because the function may be waiting for that one.
func (a *Attempt) Halt(err error) error {
	a.halted.CompareAndSwap(nil, &err)
	if goroutineID() == a.owner {
		runtime.Goexit()
	}
	return err
}

func (a *Attempt) haltReason() error {
	if reason := a.halted.Load(); reason != nil {
		return *reason
	}
	return nil
}

// enter admits a call. It stops the calls of deferred functions that run because of a halt.
func (a *Attempt) enter() error {
	if goroutineID() != a.owner {
		return a.Halt(Misuse("a workflow must not use its Flow inside a step or from another goroutine; " +
			"for parallel work, use Flow.All or RunChildren"))
	}
	if reason := a.haltReason(); reason != nil {
		return a.Halt(reason)
	}
	return nil
}

// resolve gives each call its outcome, or returns the error that ends the attempt.
func (a *Attempt) resolve(calls []*Call) error {
	functions.count.Add(-1) // The function can have no effect meanwhile.
	defer functions.count.Add(1)
	if err := a.refreshIfStale(); err != nil {
		return err
	}
	for _, c := range calls {
		if err := a.checkCall(c); err != nil {
			return err
		}
		if err := a.replay.begin(c, a.record.now()); err != nil {
			return err
		}
	}
	if err := a.replay.deliver(); err != nil {
		return err
	}
	if len(a.replay.open) > 0 {
		a.replaying.Store(false)
		if err := a.advance(calls); err != nil {
			return err
		}
		// A timeout could make the job dead before the function has seen these outcomes.
		if a.ctx.Err() != nil {
			return ErrYield
		}
	}
	for _, c := range calls {
		if err := a.fill(c); err != nil {
			return err
		}
	}
	return nil
}

// checkCall detects the misuse that does not depend on the history.
func (a *Attempt) checkCall(c *Call) error {
	switch {
	case c.Attempts > max(a.attempts, a.job.OwnAttempts()):
		return Misuse("the step %q has %d attempts, but its workflow allows only %d", c.Name, c.Attempts, a.attempts)
	case c.Timeout < 0:
		return Misuse("the step %q has the negative timeout %v", c.Name, c.Timeout)
	case c.Kind == history.KindReceive && a.Restarting():
		return Misuse("a workflow must not receive a signal after Restart, whose argument cannot reflect it")
	}
	return nil
}

// advance extends the history until no call is open, or returns the error that ends the attempt.
func (a *Attempt) advance(calls []*Call) error {
	// The first entry tells the node that a cancel must let the workflow clean up.
	if len(a.replay.entries) == 0 {
		if err := a.storeCalls(); err != nil {
			return err
		}
	}
	c := calls[0]
	if c.hasEffect() {
		if err := a.checkCancel(); err != nil {
			return err
		}
	}
	switch {
	case c.Kind == history.KindChildren:
		return a.runChildren(c)
	case c.Kind == history.KindStep && a.afterCrash:
		// A cancel must wait, because the function can undo only the effects that it learns of.
		return a.runSteps(calls)
	case a.cancelPending():
		return a.storeCancel()
	case c.Kind == history.KindStep:
		return a.runSteps(calls)
	case c.Kind == history.KindTransaction:
		return a.runTransaction(c)
	default:
		return a.wait(c)
	}
}

// fill looks up the values to which a call's outcome refers.
func (a *Attempt) fill(c *Call) (err error) {
	switch o := c.Outcome; {
	case o.Cancel:
	case c.Kind == history.KindChildren:
		c.Results, err = a.resultsOf(c)
	case o.Signal == nil:
		c.Value = o.Value
	case uint64(*o.Signal) < uint64(len(a.record.signals)):
		c.Value = a.record.signals[*o.Signal].Value
	default:
		err = fmt.Errorf("the job's record lacks the signal of the call %q", c.id())
	}
	return err
}
