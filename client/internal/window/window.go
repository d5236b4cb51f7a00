// Package window limits the calls that a client has in flight, by the delay that they see (O3). A
// call that waits here costs the cluster nothing, starts none of its timeouts, and is never sent if
// its caller gives up. The package knows neither servers nor requests.
//
// clients/writing-a-client.md describes the algorithm, which the clients in other languages
// implement too.
package window

import (
	"container/list"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// A window is measured in bytes of requests. Each call also counts as callBytes, which stands for
// its CPU time and its response.
const (
	callBytes    = 1 << 10
	minLimit     = 8 << 10
	initialLimit = 1 << 20
	maxLimit     = 32 << 20
)

const (
	// queueDelay is how much longer than twice the base delay the calls may take on average.
	queueDelay = 400 * time.Millisecond
	// maxTarget is about the longest delay of a cluster that works and is not overloaded.
	maxTarget = 5 * time.Second
	// stallInterval is how often a full window doubles while its calls see no queue.
	stallInterval = time.Second
	// reservedDelays is how many target delays a call must have left when it is sent. A call at the
	// last moment would be wasted work with an unknown outcome.
	reservedDelays = 4
	// usualTimeout decides when a call without a deadline is late.
	usualTimeout = 30 * time.Second
)

// Window admits calls in the order of their arrival, except as passing.go describes. It is safe for
// concurrent use.
type Window struct {
	mu       sync.Mutex
	limit    int
	inFlight int
	waiting  list.List // of *waiter
	kinds    map[string]*kindQueue
	passing  int // the number of calls in flight that have passed the queue

	// base is the delay without a queue: the lowest since a call last saw none.
	base time.Duration
	// congestion is nil unless the last call exceeded the target. Of the calls in a row that did
	// so, it is the one that showed the highest rate.
	congestion *sample
	// Before congestedUntil, the queue that the last call saw can explain a stall.
	congestedUntil time.Time
	// fastEntered is the latest time at which a call entered that then saw no queue.
	fastEntered time.Time
	// After a late call, the limit grows no further than the ceiling for a while, however fast
	// other ranges are.
	ceiling      int
	ceilingUntil time.Time
	// excess is positive if the calls since the last stall check have taken more than half of the
	// target on average.
	excess     int
	stallTimer *time.Timer // nil unless it is running
}

// sample is the delay of a call, with the bytes that were in flight when it entered.
type sample struct {
	ahead int
	delay time.Duration
	ended time.Time
}

func (s sample) rate() float64 { return float64(s.ahead) / s.delay.Seconds() }

// New returns an empty window.
func New() *Window { return &Window{limit: initialLimit, kinds: map[string]*kindQueue{}} }

// Place is a call's share of a window. The zero value belongs to a call that needs none.
type Place struct {
	window   *Window
	bytes    int
	deadline time.Time // zero if the call has none
	entered  time.Time
	waited   time.Duration // before it entered
	ahead    int           // the bytes that were in flight when it entered
	passed   *kindQueue    // nil unless it has passed the queue
}

// timeout returns the time that a call had when it arrived.
func (p *Place) timeout() time.Duration {
	if p.deadline.IsZero() {
		return usualTimeout
	}
	return p.waited + p.deadline.Sub(p.entered)
}

// late reports whether a call has used more than a third of its time.
func (p *Place) late(delay time.Duration) bool { return p.waited+delay > p.timeout()/3 }

type waiter struct {
	place    Place
	admitted chan struct{}
	kind     *kindQueue

	inWindow, inKind *list.Element
}

// Enter waits until a request of the given size may be sent. If it succeeds, the caller must call
// Place.Leave. Otherwise the error says that the call was not sent. Enter calls `kind` only if
// the window is full.
func (w *Window) Enter(ctx context.Context, deadline time.Time, bytes int, kind func() string) (Place, *rpcerr.Error) {
	p := Place{window: w, bytes: callBytes + bytes, deadline: deadline}
	w.mu.Lock()
	if w.inFlight < w.limit { // Calls wait only while the window is full, so this overtakes none.
		w.admit(&p)
		w.mu.Unlock()
		return p, nil
	}
	next := &waiter{place: p, admitted: make(chan struct{})}
	arrived := time.Now()
	w.enqueue(next, kind())
	if w.stallTimer == nil {
		w.excess = 0
		w.stallTimer = time.AfterFunc(stallInterval, w.checkStall)
	}
	reserve := reservedDelays * w.target()
	w.mu.Unlock()

	e := next.wait(ctx, reserve)
	w.mu.Lock()
	defer w.mu.Unlock()
	if !next.place.entered.IsZero() {
		next.place.waited = next.place.entered.Sub(arrived)
		return next.place, nil
	}
	w.dequeue(next)
	w.advance(next.kind)
	return Place{}, e
}

// wait returns nil once the call is admitted, or the error with which it gives up.
func (n *waiter) wait(ctx context.Context, reserve time.Duration) *rpcerr.Error {
	began := time.Now()
	var late <-chan time.Time
	if !n.place.deadline.IsZero() {
		left := n.place.deadline.Sub(began)
		late = time.After(left - min(left/2, reserve))
	}
	cause := context.DeadlineExceeded
	select {
	case <-n.admitted:
		return nil
	case <-late:
	case <-ctx.Done():
		cause = ctx.Err()
	}
	e := rpcerr.FromContext(cause)
	if e.Reason == rpcerr.ReasonDeadline {
		e.Message = fmt.Sprintf("the call was not sent, because it waited %s behind this client's other calls",
			time.Since(began).Round(time.Millisecond))
		e.Remedy = "the cluster is overloaded or unavailable: check `almanac cluster status`, " +
			"make fewer calls at once, or allow them more time"
	}
	return rpcerr.MarkNotSent(e)
}

// Leave frees the place of a call that has ended with e, which may be nil.
func (p *Place) Leave(e *rpcerr.Error) {
	w := p.window
	if w == nil {
		return
	}
	now := time.Now()
	w.mu.Lock()
	defer w.mu.Unlock()
	if p.passed != nil {
		if e == nil {
			w.noteIfFast(p, now.Sub(p.entered))
		}
		w.endPass(p.passed)
		return
	}
	if measuresQueue(e) {
		w.learn(p, now, e != nil && rpcerr.IsQueued(e))
	}
	w.inFlight -= p.bytes
	w.admitWaiting()
}

// measuresQueue reports whether the cluster has executed a call, or has said that it is queued. The
// window learns from no other, because an unavailable range is no reason to delay other calls.
func measuresQueue(e *rpcerr.Error) bool {
	return e == nil || retry.Conclusive(e) || rpcerr.IsQueued(e)
}

// learn moves the limit towards the size at which the average delay equals the target. Without a
// queue, the limit doubles with each round trip. `queued` is set if the cluster has reported one.
func (w *Window) learn(p *Place, now time.Time, queued bool) {
	s := sample{p.ahead, now.Sub(p.entered), now}
	if !queued && w.overtaken(p, s.delay) {
		w.learnOvertaken(p, s)
		return
	}
	others := max(p.ahead, w.inFlight-p.bytes) // Later calls may have shared a batch with this one.
	before := w.congestion
	if before != nil && p.entered.Before(before.ended) { // It has shared the queue of that call.
		others = max(others, before.ahead)
	}
	// If halving the calls in flight has not helped, the cluster is slow rather than overloaded.
	slow := before != nil && others <= max(before.ahead/2, minLimit) && s.delay > before.delay/4*3
	if slow || others < minLimit || s.delay < w.base {
		w.base = s.delay
	}
	target := w.targetOf(p)
	w.noteIfFast(p, s.delay)
	if s.delay > target/2 && p.late(s.delay) {
		fitting := float64(p.ahead+p.bytes) * float64(target) / float64(s.delay)
		w.setCeiling(2*int(fitting), s)
	}
	change := p.change(s.delay, target)
	w.excess += p.bytes/2 - change

	if s.delay > target {
		w.congestedUntil = now.Add(s.delay)
		if before == nil || s.rate() > before.rate() {
			w.congestion = new(s)
		}
		// The unused part of the limit has never been tested.
		w.limit = max(min(w.limit, w.inFlight)+change, minLimit)
		return
	}
	w.congestion = nil
	if slow {
		w.limit = max(w.limit, before.ahead)
	}
	w.grow(change, now)
}

func (w *Window) noteIfFast(p *Place, delay time.Duration) {
	if delay <= w.targetOf(p)/2 && p.entered.After(w.fastEntered) {
		w.fastEntered = p.entered
	}
}

// overtaken reports whether a later call that saw no queue has ended before a slow one. The slow
// call has then waited for a lock, a rate limit or its own range, so a lower limit would only delay
// the others. That no longer matters if it is late, and has also waited long in the window: its
// callers then ask for more than the range can serve in time.
func (w *Window) overtaken(p *Place, delay time.Duration) bool {
	if !w.fastEntered.After(p.entered) || delay <= w.targetOf(p) {
		return false
	}
	return !p.late(delay) || p.waited <= p.timeout()/10
}

func (w *Window) learnOvertaken(p *Place, s sample) {
	w.excess += p.bytes/2 - p.change(s.delay, w.targetOf(p))
	if p.late(s.delay) {
		w.setCeiling(initialLimit, s)
	} else {
		w.grow(p.change(p.waited+s.delay, p.timeout()/3), s.ended)
	}
}

func (w *Window) setCeiling(bytes int, s sample) {
	w.ceiling = min(bytes, maxLimit)
	w.ceilingUntil = s.ended.Add(max(s.delay, stallInterval))
}

func (w *Window) grow(bytes int, now time.Time) {
	if w.waiting.Len() == 0 && w.limit >= initialLimit {
		return
	}
	ceiling := maxLimit
	if now.Before(w.ceilingUntil) {
		ceiling = w.ceiling
	}
	w.limit = max(w.limit, min(w.limit+bytes, ceiling))
}

// change returns the bytes by which the call's delay moves the limit.
func (p *Place) change(delay, target time.Duration) int {
	return int(float64(p.bytes) * (1 - float64(delay)/float64(target)))
}

// targetOf lowers the target for a call with little time, because the queues of other clients can
// look like a base delay.
func (w *Window) targetOf(p *Place) time.Duration {
	if p.deadline.IsZero() {
		return w.target()
	}
	return min(w.target(), max(queueDelay, p.deadline.Sub(p.entered)/2))
}

func (w *Window) target() time.Duration { return min(2*w.base+queueDelay, maxTarget) }

// checkStall runs while calls wait. If those that complete see no queue, the others in flight may
// be waiting for a lock or a failed node, which must not block the rest. Soon after a sign of
// overload, only one call tests that.
func (w *Window) checkStall() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.waiting.Len() == 0 {
		w.stallTimer = nil
		return
	}
	switch {
	case w.excess > 0:
	case w.congestion != nil && time.Now().Before(w.congestedUntil):
		w.admitNext()
	default:
		w.grow(w.limit, time.Now())
		w.admitWaiting()
	}
	w.excess = 0
	w.stallTimer.Reset(stallInterval)
}

func (w *Window) admitWaiting() {
	for w.inFlight < w.limit && w.waiting.Len() > 0 {
		w.admitNext()
	}
}

func (w *Window) admitNext() {
	next := w.waiting.Front().Value.(*waiter)
	w.dequeue(next)
	w.admit(&next.place)
	close(next.admitted)
	w.advance(next.kind)
}

func (w *Window) admit(p *Place) {
	p.entered, p.ahead = time.Now(), w.inFlight
	w.inFlight += p.bytes
}
