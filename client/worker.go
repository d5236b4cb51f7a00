package client

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

// abandonDelay is how long a handler may take to return after its time limit. The worker keeps the
// event meanwhile, so that the retry does not overlap with the handler's cleanup.
const abandonDelay = 5 * time.Second

// worker runs the handlers of one call of Work. Each unit of its concurrency is a slot.
type worker struct {
	sub        *Subscription
	options    WorkOptions
	handler    func(*job) (result []byte, err error)
	stopTaking context.CancelCauseFunc
	stuck      atomic.Int64 // number of slots that wait for an abandoned handler
}

// runSlot handles one event at a time until `taking` ends. Handlers get the context `running`.
func (w *worker) runSlot(taking, running context.Context) {
	for taking.Err() == nil {
		event, err := w.sub.Next(taking)
		if err != nil {
			return
		}
		abandoned := w.handle(running, event)
		if abandoned == nil {
			continue
		}
		stuck := w.stuck.Add(1)
		if stuck == int64(w.options.Concurrency) {
			w.stopTaking(ErrWorkerStuck)
		}
		select {
		case <-abandoned:
			w.stuck.Add(-1)
		case <-taking.Done():
		}
	}
}

// handle runs or postpones one event. If it abandons the handler, it returns the channel that will
// receive the handler's result.
func (w *worker) handle(ctx context.Context, e *Event) (abandoned <-chan error) {
	if !e.suspect() {
		return w.run(ctx, e)
	}
	if suspectSlot.TryLock() {
		defer suspectSlot.Unlock()
		defer w.sub.awaitAnswer(e) // The next suspect may crash the process.
		return w.run(ctx, e)
	}
	err := w.sub.snoozeSuspect(e)
	if ReasonOf(err) == ReasonUnimplemented { // A nack would count against the event.
		return w.run(ctx, e)
	}
	return nil // Any other error has ended the subscription, which Work reports.
}

// run calls the handler, and acks or nacks the event. Its result is that of handle.
func (w *worker) run(ctx context.Context, e *Event) (abandoned <-chan error) {
	j := startJob(ctx, w.sub, e)
	w.sub.announceStart(e)
	if e.suspect() {
		awaitSuspectSnoozes()
	}
	switch {
	case j.Err() != nil:
		j.answer(nil, j.Err())
	case w.options.Timeout == 0:
		w.call(j, j.answer)
	default:
		return w.callWithTimeout(j)
	}
	return nil
}

// call passes the handler's result to `finish`, however the handler ends. It first waits for the
// steps that are still in flight.
func (w *worker) call(j *job, finish func([]byte, error)) {
	var result []byte
	err := errors.New("the handler ended its goroutine")
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the handler panicked: %v", p)
		}
		j.calls.close(j)
		finish(result, err)
	}()
	result, err = w.handler(j)
}

// callWithTimeout is like call, but enforces the time limit. Its result is that of handle.
func (w *worker) callWithTimeout(j *job) (abandoned <-chan error) {
	deadline := time.Now().Add(w.options.Timeout)
	limited, cancel := context.WithDeadlineCause(j.held, deadline, ErrJobTimeout)
	defer cancel()
	j.Context = limited
	var result []byte
	returned := make(chan error, 1)
	go w.call(j, func(value []byte, err error) {
		result = value
		returned <- err
	})
	select {
	case err := <-returned:
		if time.Now().Before(deadline) {
			j.answer(result, err)
			return nil
		}
	case <-time.After(time.Until(deadline.Add(abandonDelay))):
		abandoned = returned
	}
	j.answer(nil, &verdict{error: fmt.Errorf("%w of %v", ErrJobTimeout, w.options.Timeout)})
	return abandoned
}

// reportResult acks or nacks an event whose handler has ended with err.
func (s *Subscription) reportResult(e *Event, err error, interrupted bool) {
	s.mu.Lock()
	d := s.inbox.held[e.id()]
	s.mu.Unlock()
	// Both calls fail only if the subscription has ended, which Work reports.
	switch mine := d != nil && &d.event == e; {
	case err == nil && (mine || d == nil):
		_ = s.Ack(e)
	case !mine: // a nack could end the delivery that another handler has now
	case interrupted && !errors.As(err, new(*verdict)): // the job itself has not failed
		_ = s.Nack(NackOptions{Snooze: true}, e)
	default:
		o := nackFor(err)
		if err := s.Nack(o, e); ReasonOf(err) == ReasonUnimplemented {
			_ = s.Nack(NackOptions{Delay: o.Delay, Error: err.Error()}, e)
		}
	}
}
