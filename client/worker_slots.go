package client

import (
	"cmp"
	"context"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/workflow"
)

// abandonDelay is how long a handler may take to return after its time limit. The worker keeps the
// event meanwhile, so that the retry does not overlap with the handler's cleanup.
const abandonDelay = 5 * time.Second

// maxTolerated is how many attempts of workflows may have abandoned steps that hold no slot.
const maxTolerated = 10

// maxLateFactor times a worker's concurrency limits its late answers, which would otherwise pile up
// on a slow link.
const maxLateFactor = 6

// maxLateBytes limits the results in those answers, which occupy the node's memory.
const maxLateBytes = 4 << 20

// worker runs the handlers of one call of Work or Serve. Each unit of its concurrency is a slot.
type worker struct {
	concurrency int
	stopTimeout time.Duration
	plan        func(*Event) jobPlan
	shares      []float64 // of its groups; nil if their order is strict

	source      *eventSource
	stopTaking  context.CancelCauseFunc
	running     sync.WaitGroup      // the slots, and the answers that write to records
	lateAnswers *semaphore.Weighted // limits the answers that have left their slots
	tolerated   *semaphore.Weighted // counts up to maxTolerated

	mu    sync.Mutex
	stuck int // number of slots that wait for an abandoned handler or step
}

// jobPlan says how to run an event.
type jobPlan struct {
	run     func(*job) (result []byte, err error)
	timeout time.Duration
	// afterFailure, if set, replaces the error of the job's n-th failure.
	afterFailure func(n uint32, err error) error
	// maxAttempts is the number of failures at which the group makes a job dead; 0 if unknown.
	maxAttempts uint32

	// Only workflows need the remaining fields.
	workflow bool
	serving  context.Context // ends when the worker is asked to stop
	ordered  bool            // the job blocks its ordering key
}

func newWorker(o *WorkOptions, plan func(*Event) jobPlan) *worker {
	return &worker{concurrency: max(o.Concurrency, 1), stopTimeout: o.StopTimeout, plan: plan}
}

// serve joins groups, runs their events until the worker stops, and leaves them.
func (w *worker) serve(ctx context.Context, c *Client, groups ...workerGroup) error {
	subs, err := w.join(ctx, c, groups)
	if err == nil {
		err = w.runSlots(ctx, subs)
	} else {
		err = unlessStopped(ctx, err)
	}
	closing, cancel := c.pool.WithTimeout(context.WithoutCancel(ctx))
	defer cancel()
	closed := make(chan error)
	for _, s := range subs { // Each one may wait for a silent node.
		go func() { closed <- s.Close(closing) }()
	}
	for range subs {
		err = cmp.Or(err, <-closed)
	}
	return err
}

// unlessStopped discards the error of a worker that was asked to stop during its start.
func unlessStopped(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// runSlots runs events until ctx ends, a subscription fails or the worker is stuck. It then waits
// for the running handlers.
func (w *worker) runSlots(ctx context.Context, subs []*Subscription) (err error) {
	running, interrupt := context.WithCancelCause(context.WithoutCancel(ctx))
	defer interrupt(nil)
	taking, stopTaking := context.WithCancelCause(ctx)
	defer stopTaking(nil)
	w.source, w.stopTaking = newEventSource(subs, w.shares, w.concurrency), stopTaking
	failed := make(chan error, len(subs))
	for _, s := range subs {
		context.AfterFunc(s.life, func() { failed <- s.failure() })
	}
	w.lateAnswers = semaphore.NewWeighted(maxLateBytes)
	w.tolerated = semaphore.NewWeighted(maxTolerated)
	for range w.concurrency {
		w.running.Go(func() { w.runSlot(taking, running) })
	}
	select {
	case <-taking.Done():
		err = unlessStopped(ctx, context.Cause(taking))
		if w.stopTimeout > 0 {
			defer time.AfterFunc(w.stopTimeout, func() { interrupt(errStopTimeout) }).Stop()
		}
	case err = <-failed:
		stopTaking(err)
		interrupt(ErrEventLost)
	}
	for _, s := range subs {
		s.prefetch.drain()
	}
	w.running.Wait()
	return err
}

// runSlot handles one event at a time until `taking` ends. Handlers get the context `running`.
func (w *worker) runSlot(taking, running context.Context) {
	for taking.Err() == nil {
		s, event, err := w.source.next(taking)
		if err != nil {
			return
		}
		abandoned := w.handle(running, s, event)
		if abandoned != nil && abandoned.wait(taking.Done()) {
			w.addStuck(-1)
		}
	}
}

// addStuck changes the number of stuck slots. The worker prefetches no events for those.
func (w *worker) addStuck(n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stuck += n
	usable := w.concurrency - w.stuck
	for _, s := range w.source.subs {
		spare := max(s.options.Prefetch-usable, 0)
		s.prefetch.withhold(min(w.stuck, spare))
	}
	if usable == 0 {
		w.stopTaking(ErrWorkerStuck)
	}
}

// handle runs or postpones one event. If abandoned code is still running, it counts the slot as
// stuck, and returns that code.
func (w *worker) handle(ctx context.Context, s *Subscription, e *Event) (abandoned *abandonedCode) {
	if !e.suspect() {
		return w.run(ctx, s, e)
	}
	if suspectSlot.TryLock() {
		defer suspectSlot.Unlock()
		defer awaitAnswer(s, e) // The next suspect may crash the process.
		return w.run(ctx, s, e)
	}
	snoozeSuspect(s, e)
	s.c.warnOnce(suspectWarning)
	return nil
}

// run calls the handler, and acks or nacks the event. Its result is that of handle.
func (w *worker) run(ctx context.Context, s *Subscription, e *Event) (abandoned *abandonedCode) {
	j := startJob(ctx, s, e, w.plan(e))
	s.confirmStart(j, e)
	if e.suspect() {
		awaitSuspectSnoozes()
	}
	switch {
	case j.Err() != nil:
		j.answer(nil, j.Err())
	case e.expired(): // The two calls above may have waited.
		j.answer(nil, Snooze(0))
	case j.plan.timeout == 0:
		j.call(func(result []byte, err error) { abandoned = w.finish(j, result, err) })
	default:
		abandoned = w.callWithTimeout(j)
	}
	return abandoned
}

// finish answers a job whose handler has returned or is abandoned. Its result is that of handle.
func (w *worker) finish(j *job, result []byte, err error) (abandoned *abandonedCode) {
	if j.abandoned.running() != nil && !w.tolerate(j) {
		abandoned = &j.abandoned
		w.addStuck(1) // before the answer frees the event's credit
	}
	w.answer(j, result, err)
	return abandoned
}

// tolerate reports whether a job's abandoned code may run on without a slot. Otherwise, one hung
// call would stop a worker that has the default concurrency.
func (w *worker) tolerate(j *job) bool {
	if !j.plan.workflow || !w.tolerated.TryAcquire(1) {
		return false
	}
	go func() {
		j.abandoned.wait(j.sub.life.Done())
		w.tolerated.Release(1)
	}()
	return true
}

// answer is like job.answer, but a late write to the job's record continues without a slot and a
// credit. Its range may be unavailable, and must not stop the jobs of the others.
func (w *worker) answer(j *job, result []byte, err error) {
	if result == nil && !j.calls.Used() && !j.progress.Used() {
		j.answer(result, err) // This does not block.
		return
	}
	pending, finish := context.WithCancel(context.Background())
	w.running.Go(func() {
		defer finish()
		j.answer(result, err)
	})
	select {
	case <-pending.Done():
		return
	case <-time.After(confirmationTimeout):
	}
	// The minimum weight makes one semaphore limit both the bytes and the number of answers.
	minWeight := maxLateBytes / (maxLateFactor * w.concurrency)
	weight := int64(max(len(result), minWeight))
	if err := w.lateAnswers.Acquire(pending, weight); err != nil {
		return // The answer has finished meanwhile.
	}
	context.AfterFunc(pending, func() { w.lateAnswers.Release(weight) })
	j.sub.prefetch.freeCredit(j.event)
}

// callWithTimeout is like job.call, but enforces the time limit. Its result is that of handle.
func (w *worker) callWithTimeout(j *job) (abandoned *abandonedCode) {
	j.limit = workflow.StartLimit(j.plan.timeout)
	defer j.limit.Stop()
	var cancel context.CancelFunc
	patience := abandonDelay
	if j.plan.workflow {
		patience *= 2 // A workflow first gives that time to a hung step, and must then store its failure.
		j.Context, cancel = j.limit.Bind(j.held)
	} else {
		j.Context, cancel = context.WithDeadlineCause(j.held, j.limit.Deadline(), ErrJobTimeout)
	}
	defer cancel()
	var result []byte
	var failure error
	returned := make(chan struct{})
	go j.call(func(value []byte, err error) {
		result, failure = value, err
		close(returned)
	})
	select {
	case <-returned:
	case <-j.limit.Expired():
	}
	select {
	case <-returned:
		if !j.timedOut() {
			return w.finish(j, result, failure)
		}
	case <-time.After(patience):
		j.abandoned.add(returned)
	}
	return w.finish(j, nil, &verdict{error: j.limit.Err()})
}

// timedOut reports whether the time limit fails the attempt, whatever its handler returns.
func (j *job) timedOut() bool { return j.limit != nil && j.limit.Exceeded() && !j.yielded() }

// A suspect is an event that may be crashing its workers. The events of a crashed process return
// together, so a process runs one suspect at a time. The next crash then counts against no other.

const (
	// suspectThreshold is 2, so that one ordinary crash slows nothing down.
	suspectThreshold = 2
	// confirmationTimeout keeps an unavailable range from blocking the events of other ranges.
	confirmationTimeout = 5 * time.Second

	suspectDelayPerAttempt = 200 * time.Millisecond
	maxSuspectDelay        = 20 * time.Second
)

const suspectWarning = "the worker postpones jobs that were running in two workers that died, and runs them one " +
	"at a time; if deploys kill long jobs, set StopTimeout to less than the grace period, and return from " +
	"handlers when their context ends"

// All workers of the process share these locks, because a crash ends all of them.
var (
	suspectSlot sync.Mutex // held until the result of the running suspect is confirmed
	// suspectSnoozes is read-locked once for each snooze of a suspect that is not confirmed yet.
	suspectSnoozes sync.RWMutex
)

func (e *Event) suspect() bool { return e.Unanswered >= suspectThreshold }

// snoozeSuspect postpones a suspect while another one runs. The delay grows, so that a long wait
// costs few writes. Its jitter separates the events.
func snoozeSuspect(s *Subscription, e *Event) {
	mean := min(time.Duration(e.Attempt)*suspectDelayPerAttempt, maxSuspectDelay)
	if err := s.Nack(NackOptions{Snooze: true, Delay: retry.Jitter(mean, 0.5, 1.5)}, e); err != nil {
		return // The subscription has ended, which Work reports.
	}
	suspectSnoozes.RLock()
	defer suspectSnoozes.RUnlock()
	awaitAnswer(s, e)
}

// awaitSuspectSnoozes waits for the snoozes that are in flight, which a crash would lose.
func awaitSuspectSnoozes() {
	suspectSnoozes.Lock()
	defer suspectSnoozes.Unlock()
}

// awaitAnswer waits for a while until the cluster has confirmed the ack or nack of an event.
func awaitAnswer(s *Subscription, e *Event) {
	ctx, cancel := context.WithTimeout(s.life, confirmationTimeout)
	defer cancel()
	_ = s.flushOne(ctx, e.id())
}
