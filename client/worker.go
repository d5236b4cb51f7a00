package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/workflow"
)

// WorkOptions are the settings of [Events.Work].
type WorkOptions struct {
	// SubscribeOptions select the topic and the group. The default of Prefetch is Concurrency here,
	// so that a worker takes only the events that it can start.
	SubscribeOptions
	// Concurrency is the maximum number of handlers that run at once. 0 means 1.
	Concurrency int
	// StopTimeout is how long running handlers may continue after the worker's context has ended.
	// Their contexts are then cancelled. 0 means no limit.
	StopTimeout time.Duration
	// Timeout is the time limit of each call of the handler. 0 means no limit. At the limit, the
	// handler's context ends with the cause [ErrJobTimeout], and the event fails whatever the
	// handler returns. A handler that is still running 5 s later is abandoned: Work no longer waits
	// for it, but it counts against Concurrency until it returns.
	Timeout time.Duration
}

// ErrJobTimeout is the cause of a handler's context that has reached [WorkOptions.Timeout]. The
// cause of a step's context that has reached [StepTimeout] wraps it.
var ErrJobTimeout = workflow.ErrTimeout

// ErrWorkerStuck is the error of [Events.Work] if abandoned handlers use up its concurrency. Only
// the end of the process can stop them.
var ErrWorkerStuck = errors.New("all handlers of the worker have ignored their time limit; restart the process")

// Work joins a consumer group, and calls the handler for each event in a goroutine of its own. It
// extends the event's ack deadline for as long as the handler runs. The handler's result decides
// what becomes of the event:
//   - nil acks it.
//   - An error from [Snooze] runs it again later, without counting a failure.
//   - An error from [Retry] nacks it with a delay of its own.
//   - An error from [GiveUp] moves it to the dead-letter queue.
//   - Any other error, or a panic, nacks it with the error's text.
//
// The handler's context ends with the cause [ErrEventLost] if the event is cancelled or lost. It
// does not end with ctx. An error that the handler returns after that counts as no failure.
//
// With that context, the handler can call [Step], [TxStep] and [SetProgress].
//
// An event whose [Event.Unanswered] is at least 2 may be crashing its workers. A process runs one
// such event at a time, and snoozes the others.
//
// If the cluster is down at the start, Work warns and waits for it.
//
// When ctx ends, Work takes no further events, waits for the running handlers and for their acks,
// and returns nil. It returns an error if the subscription fails, or [ErrWorkerStuck].
func (e *Events) Work(ctx context.Context, o WorkOptions, handler func(context.Context, *Event) error) error {
	return e.work(ctx, o, func(j *job) ([]byte, error) { return nil, handler(j, j.event) })
}

// WorkWithResults is like [Events.Work], but stores the handler's value together with the ack, for
// [Result] to return. The value may have 256 KiB as JSON.
func WorkWithResults[R any](
	ctx context.Context, c *Client, o WorkOptions, handler func(context.Context, *Event) (R, error),
) error {
	if err := checkType[R]("the job's result"); err != nil {
		return err
	}
	return c.Events.work(ctx, o, func(j *job) ([]byte, error) {
		result, err := handler(j, j.event)
		if err != nil {
			return nil, err
		}
		return encodeResult(result)
	})
}

func (e *Events) work(ctx context.Context, o WorkOptions, handler func(*job) ([]byte, error)) error {
	if err := o.check(); err != nil {
		return err
	}
	w := newWorker(&o, func(event *Event) jobPlan {
		attempts := cmp.Or(event.ownAttempts(), o.Policy.GetMaxAttempts())
		return jobPlan{run: handler, timeout: o.Timeout, maxAttempts: attempts}
	})
	return w.serve(ctx, e.c, workerGroup{SubscribeOptions: o.SubscribeOptions})
}

func (o *WorkOptions) check() error {
	if o.Concurrency < 0 || o.StopTimeout < 0 || o.Timeout < 0 {
		return rpcerr.Invalid("the concurrency and the timeouts must not be negative")
	}
	return nil
}

var errStopTimeout = errors.New("the worker is stopping, and its stop timeout has expired")

// verdict is an error that tells Work how to nack an event.
type verdict struct {
	error
	nack NackOptions
}

func (v *verdict) Unwrap() error { return v.error }

// Snooze returns an error that makes [Events.Work] run the event again after the delay. That counts
// neither as a failure nor as a delivery. A delay of more than 365 days fails the attempt instead.
func Snooze(delay time.Duration) error {
	if delay > maxNackDelay {
		return rpcerr.Invalid("a snooze must not exceed 365 days, but is %v", delay)
	}
	return &verdict{fmt.Errorf("snoozed for %v", delay), NackOptions{Snooze: true, Delay: max(delay, 0)}}
}

// Retry wraps an error, so that the job's next attempt waits for the delay instead of the backoff,
// as a Retry-After header demands. The failure counts like any other, and the job is dead after its
// last attempt. It also works in steps and in [Events.Consume]. A delay of more than 365 days is an
// error, after which the backoff applies.
func Retry(delay time.Duration, cause error) error {
	if cause == nil {
		cause = fmt.Errorf("the handler asked for a retry after %v", delay)
	}
	if delay > maxNackDelay {
		return fmt.Errorf("%w (the delay of Retry must not exceed 365 days, but is %v)", cause, delay)
	}
	return &verdict{cause, NackOptions{Delay: max(delay, time.Millisecond)}} // 0 would select the backoff.
}

// retryDelay returns the delay that a failure has chosen, or 0 if it has chosen none.
func retryDelay(err error) time.Duration {
	if v, ok := errors.AsType[*verdict](err); ok && !v.nack.Snooze {
		return v.nack.Delay
	}
	return 0
}

// GiveUp wraps an error, so that [Events.Work] dead-letters the event without retrying it. Unlike
// any other dead letter of an ordered group, that one does not block its ordering key.
func GiveUp(err error) error {
	if err == nil {
		err = errors.New("the handler gave up")
	}
	return &verdict{err, NackOptions{GiveUp: true}}
}

// exhausted is like GiveUp, for an error that a later retry may cure.
func exhausted(err error) error { return &verdict{err, NackOptions{GiveUp: true, exhausted: true}} }

func nackFor(err error) (o NackOptions) {
	if v, ok := errors.AsType[*verdict](err); ok {
		o = v.nack
	}
	if !o.Snooze {
		o.Error = storedText(err)
	}
	return o
}

// storedText returns the text of an error. The cluster keeps only its start, so storedText shortens
// what precedes the remedy of a stuck workflow.
func storedText(err error) string {
	text := strings.ToValidUTF8(err.Error(), "\uFFFD")
	stuck, ok := errors.AsType[*workflow.Stuck](err)
	if !ok {
		return text
	}
	before, after, found := strings.Cut(text, stuck.Remedy)
	if !found { // Middleware has replaced the text.
		return text
	}
	const minCauseBytes = 200 // A remedy with a very long name must not displace the cause.
	return truncate(before, max(maxErrorBytes-len(stuck.Remedy), minCauseBytes)) + stuck.Remedy + after
}
