package workflow

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

const maxMessageBytes = 4 << 10

// Verdict is the meaning of a step's error.
type Verdict struct {
	Type           string // the name of the error's type
	GiveUp, Snooze bool
	Delay          time.Duration // of a snooze, or of a failure that has chosen it
}

// Retry wraps the error of a step that has no outcome yet.
type Retry struct {
	error
	Step string
	// Backoff means that this step or a parallel one has failed without choosing a delay.
	Backoff bool
}

func (r *Retry) Unwrap() error { return r.error }

func (a *Attempt) keyOf(c *Call) string { return steps.IdempotencyKey(a.record.key, c.id()) }

// checkStart returns the error that ends the attempt if it must start no further work.
func (a *Attempt) checkStart() error {
	if !a.job.Stopping() && a.ctx.Err() == nil {
		return a.checkCapacity()
	}
	return cmp.Or(a.storeCalls(), context.Cause(a.ctx), ErrYield)
}

// runSteps runs the open steps in parallel. Those that finish during a write share the next entry.
func (a *Attempt) runSteps(calls []*Call) error {
	if err := a.checkStart(); err != nil {
		return err
	}
	open := slices.DeleteFunc(slices.Clone(calls), func(c *Call) bool { return c.Outcome != nil })
	finished := make(chan *stepRun, len(open))
	for _, c := range open {
		key := a.keyOf(c)
		a.start(c, func(ctx context.Context) ([]byte, error) { return c.Run(ctx, key) }, finished)
	}
	watch := a.newWatch(open...)
	var outcomes []history.Outcome
	var unfinished []*stepRun
	var err error
	for range open { // Even after an error, only an abandoned step may outlive its attempt.
		run := a.nextRun(watch, finished)
		if outcome, final := a.conclude(run); final {
			outcomes = append(outcomes, outcome)
		} else {
			unfinished = append(unfinished, run)
		}
		for err == nil && len(outcomes) > 0 && len(finished) == 0 {
			batch := batchOf(outcomes, a.batchBytes())
			outcomes = outcomes[len(batch):]
			err = a.storeSteps(batch...)
		}
	}
	if err != nil || len(unfinished) == 0 {
		return err
	}
	return a.postpone(unfinished...)
}

// storeSteps stores the outcomes of steps. If the function continues after those, it also checks
// for a cancel, so that one that was acknowledged before the steps ended prevents the next call.
func (a *Attempt) storeSteps(outcomes ...history.Outcome) error {
	if err := a.store(&history.Entry{Outcomes: outcomes}); err != nil || len(a.replay.open) > 0 {
		return err
	}
	return a.checkCancel()
}

// outcomeOf returns the outcome of a run, without its error.
func (a *Attempt) outcomeOf(run *stepRun) history.Outcome {
	o := history.Outcome{
		Call:  run.call.id(),
		Value: run.value,
		Start: a.record.clusterTime(run.start).UnixMilli(),
		End:   a.record.clusterTime(run.end).UnixMilli(),
	}
	if failures := a.retrying[o.Call]; failures > 0 {
		o.Attempts = failures + 1
	}
	return o
}

// conclude returns the outcome of a run, unless the step must run again. It counts a failure.
func (a *Attempt) conclude(run *stepRun) (_ history.Outcome, final bool) {
	o := a.outcomeOf(run)
	if run.err == nil {
		return o, true
	}
	verdict := a.job.Classify(run.err)
	if verdict.Snooze || steps.IsUnstorable(run.err) || a.isInterruption(run.err) {
		return o, false
	}
	failures := a.retrying[o.Call]
	if !verdict.GiveUp && failures+1 < a.attemptsOf(run.call) {
		a.retrying[o.Call] = failures // The nack adds this failure.
		return o, false
	}
	a.job.LogFailure(run.call.Name, run.err)
	message := strings.ToValidUTF8(run.err.Error(), "\uFFFD")
	message = strings.ToValidUTF8(message[:min(len(message), maxMessageBytes)], "")
	o.Error = &history.Failure{Type: verdict.Type, Message: message}
	if isTimeout(run.err) {
		o.Error.Type = timeoutType
	}
	return o, true
}

// attemptsOf returns how often a step may fail.
func (a *Attempt) attemptsOf(c *Call) uint32 {
	limit := cmp.Or(a.job.OwnAttempts(), a.attempts)
	return min(cmp.Or(c.Attempts, limit), limit)
}

// isInterruption reports whether the worker, and not the step, may have caused an error. A step
// can also depend on the application's own context, whose end is what stops the worker.
func (a *Attempt) isInterruption(err error) bool {
	return a.job.Interrupted() != nil || (a.job.Stopping() && errors.Is(err, context.Canceled))
}

// postpone ends the attempt because some steps must run again, unless a cancel ends those first.
func (a *Attempt) postpone(runs ...*stepRun) error {
	if err := a.job.Interrupted(); err != nil {
		return err
	}
	for _, run := range runs {
		if steps.IsUnstorable(run.err) {
			return run.err
		}
	}
	// The node ends only a backoff that has begun, so an overlooked cancel would wait for this one.
	if err := a.refresh(); err != nil {
		return err
	}
	if a.cancelPending() {
		return a.storeCancel()
	}
	reason := a.retryReason(runs)
	entry := new(history.Entry)
	// Without a failure, the job waits for the longest snooze. Polling must not fill the history.
	if _, failed := reason.(*Retry); failed {
		entry.NotBefore = a.newSnoozes(runs)
	}
	last := a.replay.entries[len(a.replay.entries)-1]
	if len(a.replay.unstored) > 0 || len(a.retrying) > len(last.Retrying) || len(entry.NotBefore) > 0 {
		if err := a.store(entry); err != nil {
			return err
		}
	}
	return reason
}

// newSnoozes returns the ends of the snoozes that the runs have begun, by call.
func (a *Attempt) newSnoozes(runs []*stepRun) map[string]int64 {
	ends := map[string]int64{}
	for _, run := range runs {
		if verdict := a.job.Classify(run.err); verdict.Snooze && verdict.Delay > 0 && !run.early {
			ends[run.call.id()] = a.record.clusterTime(run.end).Add(verdict.Delay).UnixMilli()
		}
	}
	return ends
}

// retryReason returns the first of the failures with the longest delay, or else the longest snooze.
func (a *Attempt) retryReason(runs []*stepRun) error {
	var failure *Retry
	backoff := false
	snooze := ErrYield
	var retryDelay, snoozeDelay time.Duration
	for _, run := range runs {
		switch verdict := a.job.Classify(run.err); {
		case a.isInterruption(run.err):
		case !verdict.Snooze:
			backoff = backoff || verdict.Delay == 0
			if failure == nil || verdict.Delay > retryDelay {
				failure = &Retry{error: run.err, Step: run.call.Name}
				retryDelay = verdict.Delay
			}
		case verdict.Delay >= snoozeDelay:
			snooze = run.err
			snoozeDelay = verdict.Delay
		}
	}
	if failure != nil {
		failure.Backoff = backoff
		return failure
	}
	return snooze
}
