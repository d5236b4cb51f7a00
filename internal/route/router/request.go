package router

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Request is a request to one range, with its retry state. Each attempt looks up the range by key,
// passes admission control, and sends the request. The response either ends the request or causes
// another attempt, which looks up the range again. If the range has moved or split, the request is
// therefore retried instead of failing.
//
// An asynchronous request (Begin) has no goroutine of its own: each step runs on the goroutine that
// delivered the preceding response or timer. A synchronous request (Do) runs its steps on the
// caller's goroutine.
type Request struct {
	Span base.Span // must lie entirely within one range
	Task Task
	// Gated is set if the request must pass the range's admission control. Once admitted, the
	// request keeps its slot until it ends, including during retries.
	Gated bool
	// Writes is set if the request changes data. An attempt can then take effect even if its
	// response is lost.
	Writes bool
	// Idempotent is set if the request is safe to repeat. The router then retries it even after an
	// attempt with an unknown outcome.
	Idempotent bool
	// Last is the highest key that a transaction names. It is nil for all other requests. It
	// selects the error for a Span that lies in several ranges:
	//   - A transaction fails with CrossRange. Package txn then runs a two-phase commit.
	//   - Any other request fails with WrongRange. The caller then splits the request by range.
	Last []byte
	// Only, if not 0, pins the request to the replica on that node.
	Only base.NodeID
	// MaxLockRetries limits the attempts that other transactions may block. When that many have
	// been blocked, the request fails with Locked or Busy. 0 means that it is retried until its
	// deadline.
	MaxLockRetries int
	// RetriesBusy makes the request retry while its leader is Busy, instead of failing at once.
	RetriesBusy bool

	router   *Router
	ctx      context.Context
	deadline clock.Mono   // never changes, because timers read it; see currentDeadline
	limit    clock.Mono   // the time up to which a queued write is prolonged
	queuedAt atomic.Int64 // a clock.Mono: when the leader last reported the write as queued, or 0
	steps    chan func()  // passes work to the goroutine that is blocked in Do; nil for an asynchronous request
	over     bool         // set when the request has ended, so that Do returns
	err      error        // the error that Do returns after the request has ended

	route        *Route      // nil until the range has been found
	target       base.NodeID // the node that the last attempt was sent to
	sentAt       clock.Mono  // when the last attempt was sent
	unresponsive base.NodeID // the last node on which an attempt timed out
	avoidUntil   clock.Mono  // attempts skip the unresponsive node until this time
	stall        string      // the error text of the first stalled node, which it names
	named        base.NodeID // the leader that the last redirect named
	attempt      int
	lockRetries  int          // how many attempts ran into a lock
	lockAt       clock.Mono   // when an attempt first ran into a lock
	fresh        bool         // this attempt's route came from the catalogue, not from the cache
	reloaded     bool         // see reloadDesertedRoute
	admittedTo   base.RangeID // the range whose admission control has admitted the request; 0 if none
	lastErr      error        // the error that caused the last retry
	ambiguous    error        // error of an earlier attempt whose outcome is unknown; nil if there was no such attempt
	state        atomic.Int32
	expiry       atomic.Pointer[Timer] // deadline timer of an asynchronous request; see Watch

	lookupOnly bool                       // the request sends nothing to its range, so it has no spans
	span       atomic.Pointer[trace.Span] // of the current attempt; nil unless the request is sampled
}

// Task is the part of a Request that sends each attempt to the range.
type Task interface {
	// Send sends one attempt to q.Leader() for the range q.Route(), and arranges for
	// q.HandleResponse to be called exactly once with the outcome. It must not block.
	Send(q *Request)
	// Done receives the result of an asynchronous request. It is called once and must not block.
	Done(err error)
}

// Attempt turns a plain function into a Task. Use it only with Router.Do, which never calls
// Task.Done.
type Attempt func(q *Request)

// Send implements Task.
func (t Attempt) Send(q *Request) { t(q) }

// Done implements Task.
func (Attempt) Done(error) {}

// These are the states of a request. A response can arrive just as the deadline expires. Both
// handlers then try to change the state atomically, and only the one that succeeds continues.
const (
	running int32 = iota // the request is being processed, or is waiting for its retry timer
	waiting              // waiting for a response, but the request has not sent anything that could take effect
	sent                 // waiting for the response to a write that may take effect
	expired
)

// Route returns the route of the current attempt.
func (q *Request) Route() *Route { return q.route }

// Leader returns the node to which the current attempt should be sent. If an earlier attempt timed
// out on a node, that node may be hung, so Leader skips it for a while. The other replicas usually
// elect a new leader in that time.
//
// Leader also skips a node that placement finds silent, unless a replica has just named it. The
// followers of a sleeping range elect a new leader only once a request wakes them.
func (q *Request) Leader() base.NodeID {
	q.target = q.router.pickLeader(q.route, q.attempt)
	// The system range never sleeps, and only its leader can correct the list of silent nodes.
	silent := q.target != q.named && q.route.Desc.Range != base.SystemRange && q.router.store.Silent(q.target)
	recentlyTimedOut := q.target == q.unresponsive && q.sentAt < q.avoidUntil
	if silent || recentlyTimedOut {
		q.target = q.route.after(q.target)
	}
	return q.target
}

// TimeLeft returns the time available for the current attempt: the time until the deadline, minus a
// margin for the response to arrive.
func (q *Request) TimeLeft() time.Duration {
	return withResponseMargin(q.currentDeadline().Sub(q.router.store.Clock().Coarse()))
}

// AttemptTimeout returns the timeout for the current attempt of a write. An idempotent write gets
// only part of the remaining time, to leave room for a retry. It always gets at least half, though.
// With less, every write to an overloaded range would time out and be sent again.
func (q *Request) AttemptTimeout() time.Duration {
	left := q.TimeLeft()
	if !q.Idempotent {
		return left
	}
	return max(left/2, q.shortAttempt())
}

// shortAttempt returns the timeout of an attempt that may wait for a commit, and whose leader may
// be hung.
func (q *Request) shortAttempt() time.Duration {
	return min(q.TimeLeft(), q.router.CommitTimeout(q.router.opts.Attempt))
}

// Sent records that the current attempt could take effect from now on. A Task must call Sent just
// before it sends a write; reads do not need the call. If Sent returns false, the request was
// already cancelled or has timed out, and the Task must not send the attempt.
func (q *Request) Sent() bool {
	if !q.Writes {
		return q.state.Load() == waiting
	}
	return q.state.CompareAndSwap(waiting, sent)
}

// HandleResponse ends the current attempt with its outcome. The request is retried if the error
// makes that safe.
func (q *Request) HandleResponse(err error) {
	if q.steps != nil {
		q.steps <- func() { q.handleError(err) }
	} else if q.resume() {
		q.handleError(err)
	}
}

// step runs f, the code that handles a response. For a synchronous request, it passes f to the
// goroutine that is blocked in Do. For an asynchronous request, it calls f directly, unless the
// request has expired.
func (q *Request) step(f func()) {
	if q.steps != nil {
		q.steps <- f
	} else if q.resume() {
		f()
	}
}

// resume reports whether an asynchronous request may continue. It returns false if the request has
// timed out in the meantime.
func (q *Request) resume() bool { return q.state.Swap(running) != expired }

// Begin starts an asynchronous request. The router calls q.Task.Done within the given timeout,
// which must be at least MinAsyncTimeout. If admission control would make the first attempt wait,
// Begin starts nothing and returns false. The caller should then use Do instead.
func (r *Router) Begin(ctx context.Context, timeout time.Duration, q *Request) bool {
	rt, ok := r.CachedRoute(q.Span.Start)
	ok = ok && rt.Desc.Span.Contains(q.Span)
	if ok && q.Gated && !r.limiter.TryEnter(rt.Desc.Range) {
		return false
	}
	q.router = r
	q.ctx = ctx
	now := r.store.Clock().Coarse()
	timeout = withCallerMargin(timeout)
	q.deadline = now.Add(r.timeout(min(r.opts.Timeout, timeout)))
	q.limit = now.Add(min(replica.MaxQueuedTime, timeout))
	if !ok || r.Stopping() {
		q.Watch()
	}
	if !ok {
		q.startAttempt() // looks up the range first
		return true
	}
	q.route = rt
	if q.Gated {
		q.admittedTo = rt.Desc.Range // TryEnter has taken the slot above.
	}
	q.send()
	return true
}

// Do executes a request and blocks until it ends. ctx must have a deadline; see WithTimeout.
func (r *Router) Do(ctx context.Context, q *Request) error {
	at, _ := ctx.Deadline()
	return r.await(ctx, time.Until(at), q)
}

// do is like Do, but applies the router's timeout to ctx first.
func (r *Router) do(ctx context.Context, q *Request) error {
	ctx, cancel := r.WithTimeout(ctx)
	defer cancel()
	return r.Do(ctx, q)
}

func (r *Router) await(ctx context.Context, timeout time.Duration, q *Request) error {
	q.router = r
	q.ctx = ctx
	q.steps = make(chan func(), 1)
	now := r.store.Clock().Coarse()
	q.deadline = now.Add(timeout)
	if q.Writes {
		q.limit = limitOf(ctx, now)
	}
	q.startAttempt()
	for !q.over {
		select {
		case step := <-q.steps:
			step()
		case <-q.ctx.Done():
			left := q.prolongedBy()
			if left <= 0 || q.ctx.Err() == context.Canceled || callerOf(ctx).Err() != nil {
				q.abandon()
				continue
			}
			var cancel context.CancelFunc
			q.ctx, cancel = context.WithTimeout(callerOf(ctx), left)
			defer cancel() // runs at most a few times, because q.limit ends the prolonging
		}
	}
	return q.err
}

// abandon ends a synchronous request whose context was cancelled or has expired.
func (q *Request) abandon() {
	if q.state.CompareAndSwap(waiting, expired) || q.state.Load() != sent {
		q.finish(q.timeoutError())
		return
	}
	if q.ctx.Err() == context.DeadlineExceeded {
		// Wait briefly for the replica's response. The replica times out slightly before this
		// request does, and its error is more specific.
		t := time.NewTimer(2 * time.Millisecond)
		defer t.Stop()
		select {
		case step := <-q.steps:
			step()
			return
		case <-t.C:
		}
	}
	q.finish(q.noResponseError())
}

// startAttempt looks up the range that holds the request's keys, acquires an admission control
// slot, and sends the next attempt.
func (q *Request) startAttempt() {
	r := q.router
	// Cleanup is not gated, or has a context of its own, so it always runs (O1).
	callerGone := q.Gated && q.ctx.Err() != nil
	if callerGone || r.store.Clock().Mono() >= q.currentDeadline() {
		q.finish(q.timeoutError())
		return
	}
	rt, ok := r.CachedRoute(q.Span.Start)
	if !ok {
		q.lookUp(q.Span.Start)
		return
	}
	if !rt.Desc.Span.Contains(q.Span) {
		q.failMultiRange(rt)
		return
	}
	if q.Only != 0 && !serves(rt, q.Only) {
		q.failWrongNode(rt)
		return
	}
	q.route = rt
	q.fresh = false
	if err := q.enter(rt.Desc.Range); err != nil {
		if q.steps == nil {
			q.retry(err) // an asynchronous request cannot queue for admission
		} else {
			q.finish(err)
		}
		return
	}
	q.send()
}

func (q *Request) send() {
	q.reloadDesertedRoute()
	q.startSpan()
	q.state.Store(waiting)
	q.sentAt = q.router.store.Clock().Coarse()
	q.Task.Send(q)
}

// failMultiRange ends a request whose span lies in several ranges.
func (q *Request) failMultiRange(rt *Route) {
	if q.Last == nil {
		q.finish(fault.New(fault.WrongRange,
			"the request must address a single range, but its keys are in more than one range"))
		return
	}
	far := q.Last
	if rt.Desc.Span.ContainsKey(far) {
		far = rt.Desc.Span.End
	}
	other, ok := q.router.CachedRoute(far)
	if !ok {
		q.lookUp(far)
		return
	}
	q.finish(crossRange(q.Span.Start, rt, far, other))
}

// serves reports whether a node has a replica of the range that serves reads.
func serves(rt *Route, node base.NodeID) bool {
	own, ok := rt.Desc.ReplicaOn(node)
	return ok && own.Role.Reads()
}

// failWrongNode handles a request that is pinned to a node (q.Only) that has no readable replica of
// the range. A cached route might be stale, so the request first retries with a route from the
// catalogue. If the route is already up to date, the request fails.
func (q *Request) failWrongNode(rt *Route) {
	if !q.fresh {
		q.lookUp(q.Span.Start)
		return
	}
	var others []string
	for _, d := range rt.Desc.Replicas {
		if d.Role.Reads() {
			others = append(others, strconv.FormatUint(uint64(d.Node), 10))
		}
	}
	q.finish(fault.New(fault.Invalid, "node %d has no replica of range %d that serves reads",
		q.Only, rt.Desc.Range).OnRange(rt.Desc.Range).
		WithRemedy("read from one of these nodes: %s", strings.Join(others, ", ")))
}

// crossRange returns the error for a transaction that touches keys of two ranges.
func crossRange(a []byte, in *Route, b []byte, other *Route) *fault.Error {
	f := fault.New(fault.CrossRange,
		"key %q is in range %d, but key %q is in range %d", userKey(a), in.Desc.Range, userKey(b), other.Desc.Range)
	f.Routes = []base.RangeDescriptor{in.Desc, other.Desc}
	return f
}

// userKey returns a key as the user wrote it, without the keyspace prefix. It is used in error
// messages.
func userKey(logical []byte) []byte {
	if _, key, err := keys.DecodeUser(logical); err == nil {
		return key
	}
	return logical
}

// enter passes the request through the admission control of range id. It does nothing if that range
// has already admitted the request.
func (q *Request) enter(id base.RangeID) error {
	limiter := q.router.limiter
	if !q.Gated || q.admittedTo == id {
		return nil
	}
	q.exit()
	if q.steps != nil {
		if err := limiter.Enter(q.ctx, id); err != nil {
			return err
		}
	} else if !limiter.TryEnter(id) {
		return fault.New(fault.Busy, "range %d is overloaded: too many requests are in flight", id).OnRange(id)
	}
	q.admittedTo = id
	return nil
}

func (q *Request) exit() {
	if q.admittedTo != 0 {
		q.router.limiter.Leave(q.admittedTo)
		q.admittedTo = 0
	}
}

// finalError wraps a rejection that the state machine returned while applying a command. The
// rejection ends the whole request. It also proves that no earlier attempt took effect, even one
// whose outcome was unknown (K10).
type finalError struct{ error }

// Unwrap returns the error with which the state machine rejected the command.
func (v finalError) Unwrap() error { return v.error }

// handleError finishes or retries the request, depending on how the last attempt ended. A nil error
// means that the attempt succeeded.
func (q *Request) handleError(err error) {
	q.state.Store(running)
	q.endSpan(err)
	if final, ok := err.(finalError); ok {
		q.ambiguous = nil // The rejection proves that no earlier attempt took effect.
		q.finish(final.error)
		return
	}
	kind := fault.KindOf(err)
	if kind == fault.UnknownOutcome && q.Writes && q.ambiguous == nil {
		q.ambiguous = err
	}
	lost := kind == fault.Unavailable || kind == fault.UnknownOutcome
	// A leader that still reports the write as queued is slow, but it is not hung.
	if lost && !q.stillQueued() {
		q.avoidTarget()
	}
	switch {
	case err == nil:
		q.finish(nil)
	case kind == fault.UnknownOutcome && q.queuedToTheEnd():
		q.finish(err)
	case blockedByTxn(err) && q.lockRetries+1 != q.MaxLockRetries:
		q.retryAfterLock(err)
	case q.mayBypassStall(err):
		q.stall = fault.As(err).Text
		q.router.routes.markUnresponsive(q.route.Desc.Range, q.target)
		q.retry(err)
	case kind == fault.Busy && q.mayRetryBusy(err):
		q.retry(err)
	case safeToRetry(err), q.mayRepeatAfter(kind):
		q.learn(err)
		q.retry(err)
	default:
		q.finish(err)
	}
}

// avoidTarget steers later attempts away from the node that did not respond to the last one.
func (q *Request) avoidTarget() {
	r := q.router
	now := r.store.Clock().Mono()
	mayBeHung := now.Sub(q.sentAt) >= r.opts.Attempt/2
	if mayBeHung {
		q.unresponsive = q.target
		q.avoidUntil = now.Add(r.opts.Attempt)
	}
	r.routes.markUnresponsive(q.route.Desc.Range, q.target)
}

// mayRetryBusy reports whether RetriesBusy applies to err, whose kind is Busy. It does not apply to
// locks and stalled nodes, which have their own rules for retries.
func (q *Request) mayRetryBusy(err error) bool {
	return q.RetriesBusy && !blockedByTxn(err) && !store.IsStall(err)
}

// mayRepeatAfter reports whether the request may be sent again after an error of the given kind,
// even though the attempt may have been executed.
func (q *Request) mayRepeatAfter(kind fault.Kind) bool {
	switch kind {
	case fault.Deadline:
		return !q.Writes || q.Idempotent
	case fault.UnknownOutcome:
		return q.Idempotent
	}
	return false
}

// mayBypassStall reports whether err comes from a stalled node that the other replicas can replace.
// If a second node is stalled too, the cluster is overloaded, and the client should back off.
func (q *Request) mayBypassStall(err error) bool {
	replaceable := store.IsStall(err) && q.Only == 0 && len(q.route.Desc.Replicas) >= 3
	return replaceable && (q.stall == "" || q.stall == fault.As(err).Text)
}

// maxPause caps the backoff between two attempts. After a failover has completed, a waiting request
// therefore retries within about maxPause/2 on average.
const maxPause = 100 * time.Millisecond

// retry schedules another attempt with exponential backoff. The first retry has no delay if the
// error led to a better route (see correctsRoute).
func (q *Request) retry(cause error) {
	d := backoff.Nth(q.attempt, 5*time.Millisecond, maxPause)
	atOnce := q.attempt == 0 && correctsRoute(cause)
	q.attempt++
	q.scheduleAttempt(d, atOnce, cause)
}

// retryAfterLock schedules another attempt on the same node, after the request ran into a lock. The
// delay is meant to let the lock's holder finish. Most transactions need two replication round
// trips for that.
func (q *Request) retryAfterLock(cause error) {
	d := backoff.Nth(q.lockRetries, 2*time.Millisecond, maxPause)
	q.lockRetries++
	if q.lockRetries == 1 {
		q.lockAt = q.router.store.Clock().Coarse()
	}
	q.scheduleAttempt(d, false, cause)
}

// scheduleAttempt starts another attempt after the delay d, which it varies randomly. If atOnce is
// true, it starts the attempt immediately.
func (q *Request) scheduleAttempt(d time.Duration, atOnce bool, cause error) {
	// The last attempts before the deadline time out because they have too little time, which says
	// nothing about the range. They must not hide the lock that used up the time.
	shortened := q.currentDeadline().Sub(q.sentAt) < q.router.opts.Attempt
	hidesLock := shortened && fault.KindOf(cause) == fault.Deadline && blockedByTxn(q.lastErr)
	if !hidesLock {
		q.lastErr = cause
	}
	d = min(d/2+q.router.opts.Random(d), q.currentDeadline().Sub(q.router.store.Clock().Mono()))
	switch {
	case q.steps != nil && atOnce:
		q.steps <- q.startAttempt
	case q.steps != nil:
		q.router.opts.AfterFunc(d, func() { q.steps <- q.startAttempt })
	case q.ctx.Err() != nil:
		q.finish(q.timeoutError())
	case atOnce:
		q.Watch()
		q.router.opts.Background(q.startAttempt)
	default:
		q.Watch()
		q.router.opts.AfterFunc(d, q.startAttempt)
	}
}

// correctsRoute reports whether err gives the next attempt a better destination. That is the case
// if the error names the leader, or shows that the cached route is stale.
func correctsRoute(err error) bool {
	f := fault.As(err)
	routeIsStale := f.Kind == fault.WrongRange || f.Kind == fault.RangeNotFound
	namesLeader := f.Kind == fault.NotLeader && f.Leader != 0
	return routeIsStale || namesLeader
}

// Watch starts a timer that ends an asynchronous request at its deadline. The router calls Watch
// before every retry. It skips the call for the first attempt, whose response normally arrives
// before the deadline. If a Task cannot guarantee that, the Task must call Watch itself.
func (q *Request) Watch() {
	if q.steps != nil || q.expiry.Load() != nil {
		return
	}
	t := q.router.opts.AfterFunc(q.currentDeadline().Sub(q.router.store.Clock().Mono()), q.expire)
	if !q.expiry.CompareAndSwap(nil, &t) {
		t.Stop()
	}
}

func (q *Request) expire() {
	switch left := q.prolongedBy(); {
	case left > 0:
		t := q.router.opts.AfterFunc(left, q.expire)
		q.expiry.Store(&t)
	case q.state.CompareAndSwap(waiting, expired):
		q.end(q.timeoutError())
	case q.state.CompareAndSwap(sent, expired):
		q.end(q.noResponseError())
	}
}

func (q *Request) finish(err error) {
	if t := q.expiry.Load(); t != nil {
		(*t).Stop()
	}
	q.end(err)
}

func (q *Request) end(err error) {
	q.endSpan(err)
	q.exit()
	if q.lockRetries > 0 {
		q.router.opts.Observe.Unlocked(q.router.store.Clock().Coarse().Sub(q.lockAt))
	}
	if err != nil {
		err = q.overallError(err)
	}
	if fault.KindOf(err) == fault.UnknownOutcome && q.queuedToTheEnd() {
		err = q.overloadError()
	}
	if q.steps != nil {
		q.over = true
		q.err = err
	} else {
		q.Task.Done(err)
	}
}

// overallError returns the error of the whole request, given the error that ended it. If an earlier
// attempt may have taken effect, the outcome is unknown, however the last attempt failed (K10).
func (q *Request) overallError(last error) error {
	if q.ambiguous == nil {
		return last
	}
	retriedByCaller := q.ambiguous == errEarlierAttempt
	if retriedByCaller || fault.KindOf(last) == fault.CrossRange {
		return fault.Wrap(fault.UnknownOutcome, last, "%s", errEarlierAttempt.Text)
	}
	return q.ambiguous
}

// timeoutError returns the error for a request that timed out or was cancelled without taking
// effect.
func (q *Request) timeoutError() error {
	if q.router.Stopping() && q.ctx.Err() != context.Canceled {
		return fault.Wrap(fault.Stopped, q.lastErr, "the node is shutting down")
	}
	if q.route == nil {
		return q.router.timeoutError(q.ctx, 0, q.lastErr)
	}
	return q.router.timeoutError(q.ctx, q.route.Desc.Range, q.lastErr)
}

func (r *Router) timeoutError(ctx context.Context, id base.RangeID, last error) error {
	if ctx.Err() == context.Canceled {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller cancelled the request")
	}
	var f *fault.Error
	switch cause := fault.KindOf(last); {
	case blockedByTxn(last):
		return last
	case cause == fault.Unavailable && fault.As(last).Remedy == command.RestoringRemedy:
		return fault.Wrap(fault.Deadline, last, "the request timed out while waiting for a restore to finish").
			OnRange(id).WithRemedy(command.RestoringRemedy)
	case id == 0:
		f = fault.New(fault.Deadline, "timed out while looking up the range that holds the request's keys")
	case last != nil && (cause == fault.NotLeader || cause == fault.Unavailable):
		f = fault.New(fault.Deadline, "range %d has no leader that can reach a majority of its replicas", id)
	default:
		f = fault.New(fault.Deadline, "range %d did not respond in time", id)
	}
	remedy := "find the range's nodes with `almanac cluster ranges`, and restart those that are down"
	if r.store.SlowCommits() {
		remedy = fmt.Sprintf("the disk of node %d is very slow, which can cause this error while all nodes are up; "+
			"check the disks with `almanac cluster status`, and restart no running node", r.store.Node())
	}
	f = f.OnRange(id).WithRemedy("%s", remedy)
	if last != nil {
		f.Cause = last
	}
	return f
}

// noResponseError returns the error for a write that was sent but got no response in time.
func (q *Request) noResponseError() error {
	id := q.route.Desc.Range
	cause := q.ctx.Err()
	if cause == nil {
		cause = context.DeadlineExceeded
	}
	return fault.Wrap(fault.UnknownOutcome, cause, "no response from range %d; the write may or may not take effect",
		id).OnRange(id)
}

// blockedByTxn reports whether err means that another transaction is blocking the request. That is
// the case if a key is locked or reserved, or if too many requests are already waiting for locks.
func blockedByTxn(err error) bool {
	kind := fault.KindOf(err)
	if kind == fault.Busy {
		return fault.As(err).RetryAfterMS > 0
	}
	return kind == fault.Locked
}

// safeToRetry reports whether err is a transient error that also guarantees that the attempt had no
// effect.
func safeToRetry(err error) bool {
	switch fault.KindOf(err) {
	case fault.NotLeader, fault.RangeNotFound, fault.WrongRange, fault.Restamp, fault.Unavailable, fault.Stopped:
		return true
	}
	return false
}
