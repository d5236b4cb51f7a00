package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// job is one attempt of a worker to process an event. It is also the handler's context, which is
// how steps find it.
type job struct {
	context.Context // `held`, with the job's time limit

	sub     *Subscription
	event   *Event
	plan    jobPlan
	held    context.Context // ends when the event is lost, or at the worker's stop timeout
	cancel  context.CancelCauseFunc
	release func() // stops extending the ack deadline

	calls    callGate
	record   recordCache
	progress progressWriter
	failures atomic.Uint32 // number of failures since the job last stored a new name
	skipped  atomic.Bool   // the suspension has kept a new step from running
}

// startJob holds an event until job.answer is called.
func startJob(ctx context.Context, s *Subscription, e *Event, plan jobPlan) *job {
	j := &job{sub: s, event: e, plan: plan}
	j.held, j.cancel = context.WithCancelCause(ctx)
	j.Context = j.held
	j.failures.Store(e.Failures)
	j.release = s.hold([]*Event{e}, &holds.Holder{Lost: func() { j.cancel(ErrEventLost) }})
	return j
}

type jobKey struct{}

// Value implements context.Context.
func (j *job) Value(key any) any {
	if key == (jobKey{}) {
		return j
	}
	return j.Context.Value(key)
}

func jobOf(ctx context.Context) (*job, error) {
	j, ok := ctx.Value(jobKey{}).(*job)
	if !ok {
		return nil, rpcerr.Invalid("steps, sleeps, waits and progress need the context that a worker passes to its handler")
	}
	return j, nil
}

// EventOf returns the event whose handler has the context ctx, or nil if there is none.
func EventOf(ctx context.Context) *Event {
	j, err := jobOf(ctx)
	if err != nil {
		return nil
	}
	return j.event
}

// showFailures updates Event.Failures. No step may be in flight, because it could read the field.
func (j *job) showFailures() {
	if n := j.failures.Load(); n != j.event.Failures {
		j.event.Failures = n
	}
}

// lose ends the handler's context, and returns the cause.
func (j *job) lose() error {
	j.cancel(ErrEventLost)
	return ErrEventLost
}

// answer ends the delivery with the handler's result, which may be nil, or with its error.
func (j *job) answer(result []byte, handlerErr error) {
	j.progress.flush()
	hasProgress := j.progress.used()
	hasSteps := j.calls.used()
	err := j.calls.outcome(handlerErr)
	if s, ok := errors.AsType[*suspension](err); ok {
		err = j.suspend(s.write, handlerErr)
	} else if err == nil && (result != nil || hasSteps || hasProgress) {
		err = j.writeAnswer(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: result})
	}
	interrupted := j.held.Err() != nil
	if err != nil && !interrupted && !nackFor(err).Snooze {
		err = j.noteFailure(err)
	}
	j.release()
	j.cancel(nil)
	j.sub.reportResult(j.event, err, interrupted)
}

// noteFailure logs the failure of the attempt, and returns the error with which to nack the event.
func (j *job) noteFailure(err error) error {
	if j.plan.afterFailure != nil {
		err = j.plan.afterFailure(j.failures.Load()+1, err)
	}
	e := j.event
	log := j.sub.c.logger().With("topic", e.Topic, "error", err)
	if task := e.Task(); task != "" {
		log = log.With("task", task)
	}
	if step := j.calls.failedStep(); step != "" {
		log = log.With("step", step)
		err = &stepError{err, step}
	}
	log.ErrorContext(j, "almanac: a job has failed", "job", e.name(), "attempt", e.Attempt)
	return err
}

// name identifies an event in messages.
func (e *Event) name() string {
	return cmp.Or(e.MessageID, fmt.Sprintf("%d/%v", e.Partition, e.Position))
}

// stepError adds the name of the failed step to the first line of a job's stored error.
type stepError struct {
	error
	step string
}

func (e *stepError) Unwrap() error { return e.error }

// Error shortens a long first line, because the cluster would cut off the name.
func (e *stepError) Error() string {
	text := strings.ToValidUTF8(e.error.Error(), "\uFFFD")
	first, _, _ := strings.Cut(text, "\n")
	suffix := fmt.Sprintf(" (in step %q)", e.step)
	return truncate(first, max(maxErrorBytes-len(suffix), 0)) + suffix + text[len(first):]
}

// suspend is writeAnswer for a suspension, which overrides the handler's error.
func (j *job) suspend(w *almanacv1.RecordWrite, handlerErr error) error {
	if handlerErr != nil && !errors.Is(handlerErr, ErrSuspended) {
		j.sub.c.warn(fmt.Sprintf("job %q of topic %q failed after its suspension, and still sleeps: %v",
			j.event.MessageID, j.event.Topic, handlerErr))
	}
	if limit := wire.Millis(skipRetryDelay); j.skipped.Load() && (w.DurationMs == nil || *w.DurationMs > limit) {
		w.DurationMs = &limit
	}
	return j.writeAnswer(w)
}

// writeAnswer finishes or suspends the job, and returns what to report on the stream.
//
// Both ends of the stream track a delivery until the stream has carried its answer, so the worker
// repeats the write there as an ack or a snooze. The cluster ignores the second answer to a
// delivery. If a suspended job has already returned, and the inbox has merged the two deliveries,
// the snooze applies to the new one, and makes it run at once.
func (j *job) writeAnswer(w *almanacv1.RecordWrite) error {
	// Like an ack, the write is still worth sending after an interruption.
	ctx, cancel := context.WithCancel(j.sub.life)
	defer cancel()
	stop := context.AfterFunc(j.held, func() { time.AfterFunc(confirmationTimeout, cancel) })
	defer stop()
	_, err := j.write(ctx, w)
	if err == nil && w.Action == almanacv1.RecordAction_RECORD_ACTION_SUSPEND {
		return Snooze(0)
	}
	return err
}
