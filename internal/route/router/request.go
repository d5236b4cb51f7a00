package router

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Request is one request on its way to a range. A try finds the range by key, passes its gate
// and sends; the answer ends the request or leads to another try, which starts again at the
// key. So a range that has moved or split costs the request a try, not an error.
//
// A request that was begun needs no goroutine: each step runs where the answer or the timer
// before it arrives. A request of Do runs its steps on the goroutine that waits for it.
type Request struct {
	Span base.Span // one range must hold it whole
	Task Task
	// Gated requests take their turn at the range's gate, and keep their place until the end.
	Gated bool
	// Writes says that a try may have had an effect although its answer is missing.
	Writes bool
	// Repeatable requests do no harm when done twice, so they are tried again even then.
	Repeatable bool
	// Last is the last key that a transaction names: if several ranges hold the span, it ends as
	// CrossRange, and package txn can do it. Other requests have none. They get WrongRange, and
	// their callers cut them anew.
	Last []byte
	// Only is the node whose replica must serve the request; 0: any.
	Only base.NodeID
	// MaxLockRetries is how often transactions may hold up the request before it ends as Locked or
	// Busy; 0: until its time is over.
	MaxLockRetries int

	router   *Router
	ctx      context.Context
	deadline clock.Mono
	steps    chan func() // of Do; nil: begun
	over     bool        // of Do
	err      error       // of Do, once over is set

	route        *Route      // nil: not found yet
	target       base.NodeID // by the last try
	sentAt       clock.Mono  // when that try began
	unresponsive base.NodeID // the last that let a try run out of time
	avoidUntil   clock.Mono  // until then it is passed over
	attempt      int
	lockRetries  int          // how often it found a lock
	lockAt       clock.Mono   // when it found the first
	fresh        bool         // the routes were looked up for this try
	admittedTo   base.RangeID // whose gate was passed; 0: none
	lastErr      error        // why the last try had no effect
	ambiguous    error        // why it is unknown whether an earlier try has one; nil: none has
	state        atomic.Int32
	expiry       atomic.Pointer[Timer] // of a begun request that takes long
}

// Task sends the tries of a request to its range.
type Task interface {
	// Send sends one try, to q.Orderer() of q.Route(), and has q.Answer called with its
	// outcome, once. It must not block.
	Send(q *Request)
	// Done ends a request that was begun. It is called once and must not block.
	Done(err error)
}

// Attempt is a Task for Do.
type Attempt func(q *Request)

// Send implements Task.
func (t Attempt) Send(q *Request) { t(q) }

// Done implements Task.
func (Attempt) Done(error) {}

// States of a request. They decide whether the answer or the end of its time comes first.
const (
	running int32 = iota // a step runs, or a timer will start the next one
	waiting              // for an answer, and nothing that could have an effect was sent
	sent                 // for an answer, which alone knows the effect
	expired
)

// Route returns the range that this try is for.
func (q *Request) Route() *Route { return q.route }

// Leader returns the node that this try is for. One that let a try run out of time may be frozen.
// It is passed over for a while, in which the others mostly elect the next leader: else it would
// use up another try's time.
func (q *Request) Leader() base.NodeID {
	q.target = q.router.pickLeader(q.route, q.attempt)
	if q.target == q.unresponsive && q.sentAt < q.avoidUntil {
		q.target = q.route.after(q.unresponsive)
	}
	return q.target
}

// Left returns how long this try may take, so that its answer still arrives in time.
func (q *Request) Left() time.Duration {
	return withResponseMargin(q.deadline.Sub(q.router.store.Clock().Coarse()))
}

// AttemptTimeout returns how long this try of a write may take. If the write is repeatable, it
// leaves time for another try. Few writes should need one: a range that is slow under load must not
// get each twice.
func (q *Request) AttemptTimeout() time.Duration {
	left := q.Left()
	if !q.Repeatable {
		return left
	}
	return max(left/2, min(left, q.router.opts.Attempt))
}

// Sent notes that the try leaves now and may have an effect from now on. False means that its
// caller has left, so it must not be sent. Tasks that only read need not call it.
func (q *Request) Sent() bool {
	if !q.Writes {
		return q.state.Load() == waiting
	}
	return q.state.CompareAndSwap(waiting, sent)
}

// HandleResponse ends a try. Errors that rule out any effect lead to another one.
func (q *Request) HandleResponse(err error) {
	if q.steps != nil {
		q.steps <- func() { q.handleError(err) }
	} else if q.resume() {
		q.handleError(err)
	}
}

// step runs the step that an answer leads to.
func (q *Request) step(f func()) {
	if q.steps != nil {
		q.steps <- f
	} else if q.resume() {
		f()
	}
}

// resume says whether a begun request goes on: its time may have ended meanwhile.
func (q *Request) resume() bool { return q.state.Swap(running) != expired }

// Begin begins a request; its task's Done is called within timeout, which is at least
// ShortestBegun. False means that nothing was begun, because the first try would have to wait
// at the gate: Do can do it.
func (r *Router) Begin(ctx context.Context, timeout time.Duration, q *Request) bool {
	rt, ok := r.Known(q.Span.Start)
	ok = ok && rt.Desc.Span.Contains(q.Span)
	if ok && q.Gated && !r.limiter.TryEnter(rt.Desc.Range) {
		return false
	}
	q.router, q.ctx = r, ctx
	q.deadline = r.store.Clock().Coarse().Add(r.timeout(min(r.opts.Timeout, withCallerMargin(timeout))))
	if !ok || r.stopping() {
		q.Watch()
	}
	if !ok {
		q.startAttempt() // which looks the range up
		return true
	}
	if q.route = rt; q.Gated {
		q.admittedTo = rt.Desc.Range
	}
	q.send()
	return true
}

// Do returns when a request is over. Its context is one of Bound.
func (r *Router) Do(ctx context.Context, q *Request) error {
	at, _ := ctx.Deadline()
	return r.await(ctx, time.Until(at), q)
}

// do is Do for any context.
func (r *Router) do(ctx context.Context, q *Request) error {
	ctx, cancel := r.Bound(ctx)
	defer cancel()
	return r.Do(ctx, q)
}

func (r *Router) await(ctx context.Context, timeout time.Duration, q *Request) error {
	q.router, q.ctx, q.steps = r, ctx, make(chan func(), 1)
	q.deadline = r.store.Clock().Coarse().Add(timeout)
	q.startAttempt()
	for !q.over {
		select {
		case step := <-q.steps:
			step()
		case <-ctx.Done():
			q.abandon()
		}
	}
	return q.err
}

// abandon ends a request whose caller has left or has no time left.
func (q *Request) abandon() {
	if q.state.CompareAndSwap(waiting, expired) || q.state.Load() != sent {
		q.finish(q.timeoutError())
		return
	}
	if q.ctx.Err() == context.DeadlineExceeded {
		// The replica's own deadline comes a little earlier, and its answer says more.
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

// startAttempt begins a try: it finds the range by key and passes its gate.
func (q *Request) startAttempt() {
	r := q.router
	if r.store.Clock().Mono() >= q.deadline {
		q.finish(q.timeoutError())
		return
	}
	rt, ok := r.Known(q.Span.Start)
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
	q.route, q.fresh = rt, false
	if err := q.enter(rt.Desc.Range); err != nil {
		if q.steps == nil {
			q.retry(err) // nobody can wait at the gate for it
		} else {
			q.finish(err)
		}
		return
	}
	q.send()
}

func (q *Request) send() {
	q.state.Store(waiting)
	q.sentAt = q.router.store.Clock().Coarse()
	q.Task.Send(q)
}

// failMultiRange ends a request whose span several ranges hold.
func (q *Request) failMultiRange(rt *Route) {
	if q.Last == nil {
		q.finish(fault.New(fault.WrongRange, "several ranges hold what the request touches"))
		return
	}
	far := q.Last
	if rt.Desc.Span.ContainsKey(far) {
		far = rt.Desc.Span.End
	}
	other, ok := q.router.Known(far)
	if !ok {
		q.lookUp(far)
		return
	}
	q.finish(crossRange(q.Span.Start, rt, far, other))
}

// serves says whether a node has a replica of a range that serves reads.
func serves(rt *Route, node base.NodeID) bool {
	own, ok := rt.Desc.ReplicaOn(node)
	return ok && own.Role.Reads()
}

// failWrongNode ends a request that only a node may serve that can't, by a route that was looked up
// after it came.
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

// crossRange is the error of a transaction that touches keys of two ranges.
func crossRange(a []byte, in *Route, b []byte, other *Route) *fault.Error {
	f := fault.New(fault.CrossRange, "key %q is in range %d, and key %q in range %d: nodes of an earlier version "+
		"can't write both in one transaction",
		userKey(a), in.Desc.Range, userKey(b), other.Desc.Range).
		WithRemedy("run this version on all nodes, or write the keys of each range by themselves")
	f.Routes = []base.RangeDescriptor{in.Desc, other.Desc}
	return f
}

// userKey returns a key as its user knows it.
func userKey(logical []byte) []byte {
	if _, key, err := keys.DecodeUser(logical); err == nil {
		return key
	}
	return logical
}

// enter passes the gate of a range, unless the request is inside.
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
		return fault.New(fault.Busy, "range %d gets more requests than it can answer", id).OnRange(id)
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

// finalError is the error of a command that was refused when it was applied. It holds for all tries of
// its request, earlier ones included (K10).
type finalError struct{ error }

// Unwrap returns the refusal.
func (v finalError) Unwrap() error { return v.error }

// handleError decides by a try's error whether the request is done.
func (q *Request) handleError(err error) {
	q.state.Store(running)
	if final, ok := err.(finalError); ok {
		q.ambiguous = nil
		q.finish(final.error)
		return
	}
	kind := fault.KindOf(err)
	if kind == fault.UnknownOutcome && q.Writes && q.ambiguous == nil {
		q.ambiguous = err
	}
	lost := kind == fault.Unavailable || kind == fault.UnknownOutcome
	if err != nil && lost {
		if now := q.router.store.Clock().Mono(); now.Sub(q.sentAt) >= q.router.opts.Attempt/2 {
			q.unresponsive, q.avoidUntil = q.target, now.Add(q.router.opts.Attempt)
		}
		q.router.routes.markUnresponsive(q.route.Desc.Range, q.target)
	}
	switch {
	case err == nil:
		q.finish(nil)
	case blockedByTxn(err) && q.lockRetries+1 != q.MaxLockRetries:
		q.retryAfterLock(err)
	case safeToRetry(err), kind == fault.Deadline && (!q.Writes || q.Repeatable), kind == fault.UnknownOutcome && q.Repeatable:
		q.learn(err)
		q.retry(err)
	default:
		q.finish(err)
	}
}

// maxPause bounds the pause between two tries. So a request that waits for a failover adds at
// most half of it.
const maxPause = 100 * time.Millisecond

// retry begins another try. The second one follows at once if the error has corrected the cache;
// else there is a pause, which grows.
func (q *Request) retry(cause error) {
	d, atOnce := 5*time.Millisecond<<min(q.attempt, 6), q.attempt == 0 && correctsRoute(cause)
	q.attempt++
	q.scheduleAttempt(d, atOnce, cause)
}

// retryAfterLock begins another try at the same place, when the transaction whose lock it met is
// probably over. Most take two rounds of replication.
func (q *Request) retryAfterLock(cause error) {
	d := 2 * time.Millisecond << min(q.lockRetries, 6)
	if q.lockRetries++; q.lockRetries == 1 {
		q.lockAt = q.router.store.Clock().Coarse()
	}
	q.scheduleAttempt(d, false, cause)
}

// scheduleAttempt begins another try at once, or after about so long.
func (q *Request) scheduleAttempt(d time.Duration, atOnce bool, cause error) {
	q.lastErr = cause
	d = min(d, maxPause)
	d = min(d/2+q.router.opts.Random(d), q.deadline.Sub(q.router.store.Clock().Mono()))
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

// correctsRoute says that another try goes elsewhere, because the error names the leader or the route
// was dropped.
func correctsRoute(err error) bool {
	f := fault.As(err)
	return f.Kind == fault.WrongRange || f.Kind == fault.RangeNotFound || f.Kind == fault.NotLeader && f.Leader != 0
}

// Watch arms a timer that ends a begun request when its time is over. A request that is tried
// again has one. The first try of most requests needs none, because its answer is sure to come in
// time; a task that cannot promise that calls Watch.
func (q *Request) Watch() {
	if q.steps != nil || q.expiry.Load() != nil {
		return
	}
	t := q.router.opts.AfterFunc(q.deadline.Sub(q.router.store.Clock().Mono()), q.expire)
	if !q.expiry.CompareAndSwap(nil, &t) {
		t.Stop()
	}
}

func (q *Request) expire() {
	switch {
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
	q.exit()
	if q.lockRetries > 0 {
		q.router.opts.Observe.Unlocked(q.router.store.Clock().Coarse().Sub(q.lockAt))
	}
	if err != nil && (q.ambiguous == errEarlierAttempt || q.ambiguous != nil && fault.KindOf(err) == fault.CrossRange) {
		err = fault.Wrap(fault.UnknownOutcome, err, "%s", errEarlierAttempt.Text)
	} else if err != nil && q.ambiguous != nil {
		err = q.ambiguous
	}
	if q.steps != nil {
		q.over, q.err = true, err
	} else {
		q.Task.Done(err)
	}
}

// timeoutError is the error of a request that had no effect until its time ran out.
func (q *Request) timeoutError() error {
	if q.router.stopping() && q.ctx.Err() != context.Canceled {
		return fault.Wrap(fault.Stopped, q.lastErr, "the node is shutting down")
	}
	if q.route == nil {
		return timeoutError(q.ctx, 0, q.lastErr)
	}
	return timeoutError(q.ctx, q.route.Desc.Range, q.lastErr)
}

func timeoutError(ctx context.Context, id base.RangeID, last error) error {
	if ctx.Err() == context.Canceled {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
	}
	var f *fault.Error
	switch cause := fault.KindOf(last); {
	case blockedByTxn(last):
		return last
	case cause == fault.Unavailable && fault.As(last).Remedy == command.RestoringRemedy:
		return fault.Wrap(fault.Deadline, last, "the request timed out").OnRange(id).WithRemedy(command.RestoringRemedy)
	case id == 0:
		f = fault.New(fault.Deadline, "the range could not be looked up in time")
	case last != nil && (cause == fault.NotLeader || cause == fault.Unavailable):
		f = fault.New(fault.Deadline, "range %d has no leader with a majority of its replicas", id)
	default:
		f = fault.New(fault.Deadline, "range %d did not answer in time", id)
	}
	f = f.OnRange(id).WithRemedy("see `almanac cluster ranges` and bring its nodes back")
	if last != nil {
		f.Cause = last
	}
	return f
}

// noResponseError is the error of a write that was sent and not answered in time.
func (q *Request) noResponseError() error {
	id := q.route.Desc.Range
	cause := q.ctx.Err()
	if cause == nil {
		cause = context.DeadlineExceeded
	}
	return fault.Wrap(fault.UnknownOutcome, cause, "no answer from range %d; the write may or may not take effect",
		id).OnRange(id)
}

// blockedByTxn says that transactions hold up a request: it met a lock or a turn, or even the line of those
// that wait for their end is full.
func blockedByTxn(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.Locked || kind == fault.Busy && fault.As(err).RetryAfterMS > 0
}

// safeToRetry says that an error rules out any effect, and that another try may succeed.
func safeToRetry(err error) bool {
	switch fault.KindOf(err) {
	case fault.NotLeader, fault.RangeNotFound, fault.WrongRange, fault.Restamp, fault.Unavailable, fault.Stopped:
		return true
	}
	return false
}
