package client

import (
	"reflect"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/workflow"
)

// Restart ends the current run of the workflow, whose function must return both values:
//
//	return chat.Restart(flow, state)
//
// The function then starts again with this argument, of up to 255 KiB as JSON, and an empty
// history. The job keeps its ID, its unread signals and a pending cancel, and its result is that of
// the last run. Steps get new idempotency keys.
//
// The error is nil, so that no compensation runs. Deferred functions run first, and may make any
// call but [Receive]. If the function has already seen [ErrCancelled], the job ends as cancelled.
// A restart before the run's first call, or a second one, makes the job dead.
func (w Workflow[A, R]) Restart(flow *Flow, argument A) (zero R, _ error) {
	if running := flow.job.event.Task(); running != w.task.name {
		return zero, flow.attempt.Halt(workflow.Misuse("the workflow %q cannot restart as %q", running, w.task.name))
	}
	payload, err := encodeArgument(argument)
	if err != nil {
		return zero, flow.attempt.Halt(steps.Unstorable(err))
	}
	// The restart deletes the history, so nothing could repair an argument that cannot be decoded.
	if _, err := decodeArgument[A](values.Strict, payload, false); err != nil {
		return zero, flow.attempt.Halt(steps.Unstorable(err))
	}
	return zero, flow.attempt.Restart(payload)
}

// runFunction calls a workflow's function with the argument of the job's current run.
func runFunction[A, R any](flow *Flow, f func(*Flow, A) (R, error)) (zero R, _ error) {
	a := flow.attempt
	type payloadShape struct {
		Args   []A
		Kwargs A
	}
	payload := a.Payload(flow.job.event.Payload)
	argument, err := argumentOf[A, R](a.DecodingOf[payloadShape](payload), flow.job, payload)
	if err != nil && a.HasHistory() {
		return zero, a.Halt(workflow.ArgumentMismatch(err))
	}
	if err != nil {
		return zero, a.Halt(GiveUp(err))
	}
	result, err := f(flow, argument)
	if err == nil && a.Restarting() && !reflect.ValueOf(&result).Elem().IsZero() {
		return zero, a.Halt(workflow.Misuse("the workflow has called Restart, but has not returned its values"))
	}
	return result, err
}
