package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/workflow"
	"github.com/almanacdb/almanac/internal/core/history"
)

// runWorkflow runs one attempt of a workflow. It also gives any error to the job's gate, so that
// middleware that discards the error cannot finish the job.
func (j *job) runWorkflow(ctx context.Context, attempts uint32, function func(*Flow) error) error {
	err := j.attemptWorkflow(ctx, attempts, function)
	switch e := err.(type) {
	case nil:
		return nil
	case *steps.Suspension, *workflow.Cancellation, *verdict: // Middleware cannot replace these either.
	case *workflow.Retry:
		j.calls.Fail(e.Step, err)
	default:
		j.calls.Fail("", err)
	}
	j.calls.Interrupt(err)
	return err
}

func (j *job) attemptWorkflow(ctx context.Context, attempts uint32, function func(*Flow) error) error {
	flow := &Flow{job: j}
	flow.ctx = context.WithValue(ctx, flowKey{}, flow)
	err := workflow.Run(flow.ctx, workflowJob{j}, attempts, func(a *workflow.Attempt) error {
		flow.attempt = a
		return function(flow)
	})
	if errors.Is(err, history.ErrVersion) {
		return j.snoozeUnsupported(fmt.Sprintf("this worker snoozes jobs of workflow %q in queue %q, "+
			"which need a newer client: %v", j.event.Task(), j.event.Topic, err))
	}
	if errors.Is(err, workflow.ErrYield) {
		return &verdict{err, NackOptions{Snooze: true}}
	}
	return err
}

// yielded reports whether the job is a workflow that continues in a new attempt, without a failure.
func (j *job) yielded() bool { return errors.Is(j.calls.Outcome(nil), workflow.ErrYield) }

// workflowJob implements workflow.Job. Its reads and writes outlast the attempt's time limit, so
// that the history counts the failure of a step that has exceeded it.
type workflowJob struct{ *job }

func (j workflowJob) Load(summary bool) (*almanacv1.JobRecord, error) {
	return j.record.Read(j.held, summary)
}

func (j workflowJob) Store(name string, entry []byte, knownSignals uint32) (almanacv1.RecordOutcome, error) {
	return j.record.Write(j.held, &almanacv1.RecordWrite{
		Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: name, Value: entry, KnownSignals: &knownSignals,
	})
}

func (j workflowJob) Pause(ctx context.Context, n int) error {
	if e := j.sub.c.pool.Pause(ctx, n, nil); e != nil {
		return e
	}
	return nil
}

func (j workflowJob) Unanswered() bool { return j.event.Unanswered > 0 }

func (j workflowJob) OwnAttempts() uint32 { return j.event.ownAttempts() }

func (j workflowJob) Stopping() bool { return j.plan.serving.Err() != nil }

func (j workflowJob) Interrupted() error { return context.Cause(j.held) }

func (j workflowJob) Limit() *workflow.Limit { return j.limit }

func (j workflowJob) Abandon(returned <-chan struct{}) { j.abandoned.add(returned) }

func (workflowJob) Classify(err error) workflow.Verdict {
	o := nackFor(err)
	return workflow.Verdict{Type: errorType(err), GiveUp: o.GiveUp, Snooze: o.Snooze, Delay: o.Delay}
}

func (workflowJob) Snooze(delay time.Duration) error { return Snooze(min(delay, maxNackDelay)) }

func (j workflowJob) LogFailure(step string, err error) {
	j.failureLogger(err).ErrorContext(j, "almanac: a step has failed its last attempt",
		"step", step, "job", j.event.name())
}

func (j workflowJob) Returned(f *workflow.Finish) { j.finish.Store(f) }

func (j workflowJob) Warn(message string) {
	e := j.event
	j.sub.c.warn(fmt.Sprintf("job %q of workflow %q in queue %q %s", e.name(), e.Task(), e.Topic, message))
}

// errorType names the outermost type in an error's chain that says something about its cause.
func errorType(err error) string {
	name := fmt.Sprintf("%T", err)
	_, isVerdict := err.(*verdict)
	if inner := errors.Unwrap(err); inner != nil && (isVerdict || name == "*fmt.wrapError") {
		return errorType(inner)
	}
	return name
}
