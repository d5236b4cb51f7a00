package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// ServeOptions are the settings of [Client.Serve].
type ServeOptions struct {
	Concurrency int           // maximum number of jobs that run at once, over all queues; 0 means 1
	StopTimeout time.Duration // see WorkOptions
	Member      string        // see SubscribeOptions
	Middleware  []Middleware  // the outermost first
	// Weights replaces the strict order of the queues, and must then include all of them. While
	// several have backlogs, their jobs start in proportion to these positive numbers. An idle
	// queue leaves its share to the others, and saves no credit. A queue that its Rate or
	// MaxInFlight holds back does the same.
	Weights map[*Queue]float64
}

// Middleware wraps each attempt of a job, even if its task is unknown. It should return the error
// of `next`, and should not report [ErrSuspended] or [ErrCancelled] as a failure. Each replay of a
// workflow is an attempt, whose error middleware cannot turn into a success. After `next` has
// failed, [Event.LastAttempt] tells whether that failure is final.
type Middleware func(ctx context.Context, e *Event, next func(context.Context) error) error

// Serve runs the jobs of tasks until ctx ends, and then stops as [Events.Work] does. It first
// creates their queues, and applies the stated settings and cron rules. It never undoes a pause.
// If the cluster is down, Serve warns and waits for it. If it has no room for a new queue, Serve
// warns, and serves the others meanwhile. Serve fails if the nodes cannot hold a stream for each.
//
// It serves workflows too. When ctx ends, those finish their running steps, and continue on another
// worker.
//
// Without weights, queues have priority in the order of their first handlers: a free slot takes a
// job from the first queue that has delivered one. Later queues can therefore starve.
//
// A worker with several queues prefetches jobs from each, and returns those that it has not started
// within a second. Until then, they can start despite a cancel or a pause. It asks a queue that
// limits its rate or its running jobs only when a slot is free.
//
// A job of an unknown task is snoozed for a newer worker, and reported to Options.Warn. A job
// without a task's name, or whose argument cannot be decoded, becomes a dead letter. If a task has
// no cron rule, the runs of its stored rule fail until [Client.PruneCron] deletes that.
func (c *Client) Serve(ctx context.Context, o ServeOptions, handlers ...TaskHandler) error {
	work := WorkOptions{Concurrency: o.Concurrency, StopTimeout: o.StopTimeout}
	if err := work.check(); err != nil {
		return err
	}
	queues, err := servedQueues(c, handlers)
	if err != nil {
		return err
	}
	shares, err := sharesOf(queues, o.Weights)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // ends the retries of cron rules
	byName := map[string]*servedQueue{}
	w := newWorker(&work, func(e *Event) jobPlan { return byName[e.Topic].plan(ctx, e, o.Middleware) })
	w.shares = shares
	var groups []workerGroup
	for i, q := range queues {
		byName[q.name] = q
		group := SubscribeOptions{Topic: q.name, Group: QueueGroup, Member: o.Member}
		switch {
		case shares != nil && len(queues) > 1:
			group.Prefetch = weightedPrefetch(w.concurrency, shares[i])
		case i < len(queues)-1:
			group.Prefetch = priorityPrefetch(w.concurrency)
		}
		groups = append(groups, workerGroup{group, q.setUp})
	}
	return w.serve(ctx, c, groups...)
}

// servedQueue is a queue with the handlers of its tasks.
type servedQueue struct {
	*Queue
	c        *Client
	handlers map[string]TaskHandler // by the header "task"
	policy   *almanacv1.GroupPolicy // as of the worker's start
}

// servedQueues groups handlers by their queues, in order of appearance.
func servedQueues(c *Client, handlers []TaskHandler) (queues []*servedQueue, _ error) {
	if len(handlers) == 0 {
		return nil, rpcerr.Invalid("at least one handler is required")
	}
	for _, h := range handlers {
		if err := cmp.Or(h.check(), h.checkCronWeekdays(), h.resultErr); err != nil {
			return nil, err
		}
		i := slices.IndexFunc(queues, func(q *servedQueue) bool { return q.name == h.queue.name })
		if i < 0 {
			i = len(queues)
			queues = append(queues, &servedQueue{Queue: h.queue, c: c, handlers: map[string]TaskHandler{}})
		}
		q := queues[i]
		if q.options != h.queue.options {
			return nil, rpcerr.Invalid("queue %q is declared twice, with different options", q.name)
		}
		if _, taken := q.handlers[h.header()]; taken {
			return nil, rpcerr.Invalid("task %q of queue %q has two handlers", h.name, q.name)
		}
		if h.options.Cron != "" && q.statesCronRule(h.name) {
			return nil, rpcerr.Invalid(
				"the task and the workflow %q of queue %q must not both have a cron rule", h.name, q.name)
		}
		q.handlers[h.header()] = h
	}
	return queues, nil
}

func (q *servedQueue) setUp(ctx context.Context) (err error) {
	var attempts uint32
	for _, h := range q.handlers {
		attempts = max(attempts, h.attempts())
	}
	q.policy, err = q.apply(ctx, q.c, attempts)
	if err != nil {
		return err
	}
	err = q.applyCronRules(ctx)
	if retry.ClusterDown(err) && ctx.Err() == nil { // The rules need all ranges, but the jobs do not.
		go q.retryCronRules(ctx, err)
		return nil
	}
	return err
}

// plan decides what to do with an event of the queue.
func (q *servedQueue) plan(serving context.Context, e *Event, middleware []Middleware) jobPlan {
	h := q.handlerOf(e)
	h.options.Attempts = cmp.Or(e.ownAttempts(), h.options.Attempts)
	return jobPlan{
		run:          func(j *job) ([]byte, error) { return h.runWith(middleware, j) },
		timeout:      h.options.Timeout,
		afterFailure: func(n uint32, err error) error { return h.afterFailure(n, err, q.policy) },
		workflow:     h.workflow,
		serving:      serving,
		ordered:      q.policy.GetMode() == almanacv1.GroupMode_GROUP_MODE_ORDERED,
	}
}

func (q *servedQueue) handlerOf(e *Event) TaskHandler {
	h, known := q.handlers[headerValue(e.Headers, headerTask)]
	switch {
	case !known:
		return TaskHandler{declaration: declaration{queue: q.Queue}, run: q.runUnknown}
	case q.isUnstatedRun(e):
		return h.onlyIfStarted()
	}
	return h
}

// runUnknown handles a job whose task has no handler.
func (q *servedQueue) runUnknown(_ context.Context, j *job) ([]byte, error) {
	e := j.event
	name := e.Task()
	if name == "" {
		return nil, GiveUp(fmt.Errorf("the job lacks the header %q, which names its task", headerTask))
	}
	kind := "task"
	if e.IsWorkflow() {
		kind = "workflow"
	}
	return nil, j.snoozeUnsupported(
		fmt.Sprintf("this worker has no %s %.256q in queue %q, and snoozes its jobs", kind, name, q.name))
}

// snoozeUnsupported warns once, and returns the error that postpones a job until after an upgrade.
func (j *job) snoozeUnsupported(warning string) error {
	j.sub.c.warnOnce(warning)
	return Snooze(retry.Backoff(time.Second, time.Minute, int(j.event.Attempt)-1))
}

func (h *TaskHandler) runWith(middleware []Middleware, j *job) (result []byte, err error) {
	call := func(ctx context.Context) (err error) {
		result, err = h.run(ctx, j)
		if err == nil && j.timedOut() { // Middleware must not take a late return for a success.
			return j.limit.Err()
		}
		return err
	}
	for _, m := range slices.Backward(middleware) {
		next := j.notingError(call)
		call = func(ctx context.Context) error { return m(ctx, j.event, next) }
	}
	err = call(j)
	if result == nil { // Middleware may have skipped the handler, or discarded its error.
		result = []byte("null")
	}
	return result, err
}
