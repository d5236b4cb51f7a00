package client

import (
	"context"

	"github.com/almanacdb/almanac/client/internal/workflow"
)

// Workflow is the declaration of a job that can sleep, receive signals, run children and clean up
// after a failure or a cancel. It is enqueued and served like a [Task].
//
// A workflow behaves as its function would if it ran once, in a process that may pause but never
// dies. While it waits, it occupies no worker. Afterwards, a worker runs the function from its
// start, and each finished call returns its stored outcome. Effects, clocks and random values
// therefore belong in steps, and the order of calls must not depend on the iteration of a map.
type Workflow[A, R any] struct{ task Task[A, R] }

// NewWorkflow declares a workflow, without any I/O. It may share its name with a task that it
// replaces, but only one of the two may state a cron rule.
//
// The attempts and the backoff apply to each step. The timeout limits each step that has no
// [StepTimeout], and the code between steps. It ends the context of the whole attempt, so the steps
// that run in parallel fail too. A step that ignores it is abandoned, as with StepTimeout.
func NewWorkflow[A, R any](q *Queue, name string, o TaskOptions) Workflow[A, R] {
	task := NewTask[A, R](q, name, o)
	task.workflow = true
	return Workflow[A, R]{task}
}

// Handler binds the workflow to its function. An error or a panic of that function makes the job
// dead, except for [ErrCancelled]. Only steps are retried.
func (w Workflow[A, R]) Handler(f func(*Flow, A) (R, error)) TaskHandler {
	return w.task.bind(func(ctx context.Context, j *job) (result R, err error) {
		err = j.runWorkflow(ctx, w.task.attempts(), func(flow *Flow) (err error) {
			result, err = runFunction(flow, f)
			return err
		})
		return result, err
	})
}

// Using is like [Task.Using]. The ID of a workflow stays taken while its job is unfinished or dead,
// and Replace fails once that job is due.
func (w Workflow[A, R]) Using(o EnqueueOptions) Workflow[A, R] {
	return Workflow[A, R]{w.task.Using(o)}
}

// Enqueue is like [Task.Enqueue].
func (w Workflow[A, R]) Enqueue(ctx context.Context, c *Client, argument A) (Handle[R], error) {
	return w.task.Enqueue(ctx, c, argument)
}

// EnqueueAll is like [Task.EnqueueAll].
func (w Workflow[A, R]) EnqueueAll(ctx context.Context, c *Client, arguments []A) ([]Handle[R], error) {
	return w.task.EnqueueAll(ctx, c, arguments)
}

// RunChildren is like [Task.RunChildren].
func (w Workflow[A, R]) RunChildren(flow *Flow, name string, arguments []A) ([]ChildResult[R], error) {
	return w.task.RunChildren(flow, name, arguments)
}

// Flow makes the calls of a running workflow: its steps, sleeps, receives and children. Their
// errors are stored outcomes, which the function may handle. It never sees an outage or a retry.
//
// A call that must wait or retry does not return: it ends the goroutine with [runtime.Goexit].
// Deferred functions thus run at each wait, as far as their first call of the flow. That call
// takes effect only when the function really returns. Hold no lock or SQL transaction across
// a call.
//
// Only the function's own goroutine may make calls, and not inside a step. Calls of one kind need
// different names, of 1 to 256 bytes. An enqueue, a signal or a publish without an ID belongs in a
// step, because each replay would repeat it. Any such misuse makes the job dead.
type Flow struct {
	ctx     context.Context
	job     *job
	attempt *workflow.Attempt
}

type flowKey struct{}

// ErrCancelled is the error of the call at which a workflow learns of its cancel. That happens
// once, so that [NotCancellable] steps can then clean up. Any other call makes the job dead.
//
// If the function returns an error that wraps it, the job ends as cancelled. It is dead instead if
// that error also wraps the [*StepError] of a NotCancellable step.
//
// The job is also dead, even if the function returns nil, if the cancel may have skipped a cleanup.
// That is a step or a RunChildren that follows a failed step or child, with no wait between them.
var ErrCancelled = workflow.ErrCancelled

// Context returns the context of the current attempt, for logging and for [EventOf]. It has the
// values that middleware has added. A cancel does not end it, unless that is forced. The
// workflow's timeout ends it, but only the context of a step reports that deadline.
func (f *Flow) Context() context.Context { return f.ctx }

// Changed guards a change of the workflow's calls. It returns false if older code has already taken
// this job past this place, and otherwise true. Once those jobs have ended, the guard can go.
func (f *Flow) Changed(name string) bool { return f.attempt.Changed(name) }

// SetProgress is like the function [SetProgress], but a replay does not repeat the earlier values.
// It fails only for a value that cannot be stored. Steps may call it too.
func (f *Flow) SetProgress(value any) error {
	data, err := encodeProgress(value)
	if err == nil && !f.attempt.Replaying() {
		// This fails only once the attempt is over, which the function must not see.
		_ = f.job.progress.Set(data, f.job.writeProgress)
	}
	return err
}

// await makes one call, and returns the error of its outcome.
func (f *Flow) await(call *workflow.Call) error {
	if err := f.awaitAll(call); err != nil {
		return err
	}
	return call.Err()
}

func (f *Flow) awaitAll(calls ...*workflow.Call) error {
	if err := f.attempt.Await(calls...); err != nil {
		return err
	}
	f.job.showFailures()
	return nil
}
