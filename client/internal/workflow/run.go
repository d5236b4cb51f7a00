package workflow

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// abandonDelay is how long a step may take to return after a time limit. It is half of what the
// worker allows the whole attempt, which must still store the step's failure.
const abandonDelay = 5 * time.Second

// timeoutType is the type of a timeoutError in the history.
const timeoutType = "job_timeout"

// timeoutError is the failure of a step that has exceeded its own limit, or ignored the workflow's.
type timeoutError struct{ limit time.Duration }

func (e *timeoutError) Error() string {
	return fmt.Sprintf("the step exceeded its time limit of %v", e.limit)
}

func (e *timeoutError) Unwrap() error { return ErrTimeout }

func isTimeout(err error) bool {
	_, ok := errors.AsType[*timeoutError](err)
	return ok
}

// stepRun is one run of the function of a step or a transaction.
type stepRun struct {
	call       *Call
	start, end time.Time // by this machine's clock
	value      []byte
	err        error
	early      bool // the function has not run, because of its stored snooze
}

type stepFunc func(context.Context) (value []byte, err error)

// start runs a step's function, and sends the run to `finished` once it has ended or is abandoned.
// A step whose stored snooze has not ended only snoozes again. The channel must have room.
func (a *Attempt) start(c *Call, f stepFunc, finished chan<- *stepRun) {
	run := &stepRun{call: c, start: time.Now()}
	if leftMS := a.replay.notBefore[c.id()] - a.record.readMS; leftMS > 0 {
		run.early = true
		run.err = a.job.Snooze(time.Duration(leftMS) * time.Millisecond)
		finished <- run
		return
	}
	a.limit.count(c, 1)
	go func() {
		run.value, run.err = a.supervise(c, f)
		run.end = time.Now()
		a.limit.count(c, -1)
		finished <- run
	}()
}

// supervise applies the time limits to a step's function. It accepts a late success, because the
// workflow can undo only the effects that it learns of.
func (a *Attempt) supervise(c *Call, f stepFunc) ([]byte, error) {
	if c.Timeout == 0 {
		return a.runOrAbandon(a.limit.withDeadline(a.ctx), c, f, nil)
	}
	timeout := &timeoutError{c.Timeout}
	deadline := time.Now().Add(c.Timeout)
	ctx, cancel := context.WithDeadlineCause(a.ctx, deadline, timeout)
	defer cancel()
	// The context cannot serve as the timer, because it also ends when the delivery is lost.
	value, err := a.runOrAbandon(ctx, c, f, time.After(c.Timeout))
	if err != nil && !isTimeout(err) && !time.Now().Before(deadline) {
		return nil, fmt.Errorf("%w: %w", timeout, err)
	}
	return value, err
}

// runOrAbandon waits for f, but only for abandonDelay once it is overdue or the attempt's limit has
// expired. Otherwise, a workflow could never compensate for a step that hangs.
func (a *Attempt) runOrAbandon(ctx context.Context, c *Call, f stepFunc, overdue <-chan time.Time) ([]byte, error) {
	var value []byte
	var failure error
	returned := make(chan struct{})
	body := func() (err error) {
		a.inSteps.Add(1)
		defer a.inSteps.Add(-1)
		value, err = f(ctx)
		return err
	}
	spawn(c.subject(), body, func(err error) {
		failure = err
		close(returned)
	})
	var exceeded time.Duration
	select {
	case <-returned:
		return value, failure
	case <-overdue:
		exceeded = c.Timeout
	case <-a.limit.Expired():
		exceeded = a.limit.length
	}
	select {
	case <-returned:
		return value, failure
	case <-time.After(abandonDelay):
		a.job.Abandon(returned)
		return nil, &timeoutError{exceeded}
	}
}
