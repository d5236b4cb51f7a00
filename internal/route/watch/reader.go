package watch

import (
	"cmp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

const (
	// closeInterval is how often a reader raises the closed timestamp of its range.
	closeInterval = time.Second
	// pollTimeout is the timeout of a long poll, which waits for half of it.
	pollTimeout = 2*closeInterval + 400*time.Millisecond
	// minCloseDelay is how long a reader lets its range delay a watch before it raises the closed
	// timestamp. A write to the range often raises it first. If a lock holds the closed timestamp
	// back, the delay doubles up to maxCloseDelay.
	minCloseDelay = 2 * time.Millisecond
	maxCloseDelay = 100 * time.Millisecond
)

// readerID identifies the route for which a reader was created. The route cache can hold several
// outdated pieces of one range, which differ in their start keys.
type readerID struct {
	id    base.RangeID
	start string
}

// reader follows the change feed of one range for all parts on this node that keep up with it.
type reader struct {
	hub      *Hub
	id       readerID
	span     base.Span     // covers the spans of the parts
	position feed.Position // the parts that have joined have received all changes before it

	parts    index
	count    int     // number of parts
	removed  int     // parts that have left since `span` was computed
	withPrev int     // parts that need previous versions
	joining  []*part // parts that no reply has brought up to `position` yet
	awaited  []*part // parts whose watches wait for this range to advance

	request    uint64 // number of the current request; replies to earlier ones are ignored
	polling    bool   // the current request is a long poll, which another request may replace
	mustClose  bool   // the next request must raise the closed timestamp
	closedAt   clock.Mono
	failedAt   clock.Mono // the first failure since the last success
	heldAt     clock.Mono // since when a lock has kept the closed timestamp from rising, or 0
	exhausted  bool       // the last request began at or after the closed timestamp
	closeDelay time.Duration
	closeTimer router.Timer // set while the reader waits for closeDelay
}

// joinOrCatchUp hands a part to the reader of its range. If no known range holds the whole part, it
// catches up by itself instead. The part must have caught up recently, because the reader goes back
// to the part's position.
func (h *Hub) joinOrCatchUp(p *part) {
	rt, ok := h.opts.Router.CachedRoute(p.span.Start)
	if !ok || !rt.Desc.Span.Contains(p.span) {
		p.catchUp()
		return
	}
	id := readerID{rt.Desc.Range, string(rt.Desc.Span.Start)}
	if r := h.readers[id]; r != nil && !rt.Desc.Span.Contains(r.span) {
		// The range has split since the reader got its parts. Dividing them can fail any of their
		// watches, and replaces the reader.
		r.redistribute()
		if p.watch.ended {
			return
		}
	}
	r := h.readers[id]
	if r == nil {
		// A new reader counts as polling, so that its first part starts a request.
		r = &reader{hub: h, id: id, span: p.span, polling: true, mustClose: true, closeDelay: minCloseDelay}
		r.closedAt = h.opts.Store.Clock().Coarse()
		h.readers[id] = r
	}
	r.add(p)
}

// add makes a part join the reader. The part keeps its own position until a reply covers it.
func (r *reader) add(p *part) {
	p.setReader(r)
	p.setJoining(true)
	p.joinedDuring = r.request
	r.span = router.Join(r.span, p.span)
	r.joining = append(r.joining, p)
	r.parts.add(p)
	r.count++
	if p.watch.WithPrev {
		r.withPrev++
	}
	if r.polling { // any other request ends soon, and the next one includes the part
		r.read()
	}
}

// remove takes a part from its reader. The part keeps its position.
func (r *reader) remove(p *part) {
	p.next = p.position()
	p.setReader(nil)
	p.setJoining(false)
	p.setAwaited(false)
	r.parts.remove(p)
	r.count--
	r.removed++
	if p.watch.WithPrev {
		r.withPrev--
	}
	if r.count == 0 {
		r.request++ // disowns the request in flight, and any pending retry
		r.stopCloseTimer()
		delete(r.hub.readers, r.id)
	}
}

// read starts the next request, which replaces a long poll.
func (r *reader) read() {
	if r.removed >= r.count { // rare enough that the cost per removed part is constant
		r.narrowSpan()
	}
	r.pruneJoining()
	req := r.nextRequest()
	r.request++
	r.polling = req.Wait
	r.mustClose = false
	request := r.request
	r.hub.read(pollTimeout, req, func(reply *wire.Changes, err error) {
		if request != r.request {
			return // no position has moved for this request, so its successor reads the same changes
		}
		r.polling = false
		r.received(&req, reply, err)
	})
}

// narrowSpan reduces the reader's span to that of its remaining parts.
func (r *reader) narrowSpan() {
	parts := r.parts.all(nil)
	r.span = base.Span{Start: parts[0].span.Start, End: r.parts.root.maxEnd}
	r.removed = 0
}

// nextRequest returns a request that begins at the earliest position that any part needs.
func (r *reader) nextRequest() wire.ChangesRequest {
	h := r.hub
	req := wire.ChangesRequest{
		Span: r.span, From: r.position, WithPrev: r.withPrev > 0,
		// A watch that keeps up must not reach its limit with one reply.
		MaxBytes: uint32(h.opts.MaxUnsentBytes / 2),
		Close:    r.mustClose || h.opts.Store.Clock().Coarse().Sub(r.closedAt) >= closeInterval,
	}
	if r.allJoining() {
		req.From = r.joining[0].next
	}
	req.Wait = !req.Close
	for _, p := range r.joining {
		req.From = feed.Earlier(req.From, p.next)
		// A joining part needs a reply at once, unless the last request has shown that there is
		// nothing to read. A lock can keep it from reaching the reader's position for a long time.
		stuck := r.exhausted && r.covers(p)
		if !stuck {
			req.Wait = false
		}
	}
	return req
}

// covers reports whether the current request includes the part's span and position.
func (r *reader) covers(p *part) bool { return !p.joining || p.joinedDuring < r.request }

// allJoining reports whether no part depends on the reader's position. r.joining must be pruned.
func (r *reader) allJoining() bool { return len(r.joining) == r.count }

func (r *reader) pruneJoining() {
	r.joining = r.keep(r.joining, func(p *part) *bool { return &p.joining })
}

func (r *reader) pruneAwaited() {
	r.awaited = r.keep(r.awaited, func(p *part) *bool { return &p.awaited })
}

// keep reduces a list to the parts that still belong to the reader and have the given flag, each
// once.
func (r *reader) keep(list []*part, flag func(*part) *bool) []*part {
	// A part that has left and come back is listed twice. Clearing its flag for a moment makes the
	// second entry look obsolete.
	list = slices.DeleteFunc(list, func(p *part) bool {
		if p.reader != r || !*flag(p) {
			return true
		}
		*flag(p) = false
		return false
	})
	for _, p := range list {
		*flag(p) = true
	}
	return list
}

// received handles the response to the current request.
func (r *reader) received(req *wire.ChangesRequest, reply *wire.Changes, err error) {
	compacted := err == nil && reply.Oldest != 0
	switch {
	case fault.KindOf(err) == fault.WrongRange:
		r.redistribute()
	case permanent(err) || compacted:
		// The failure may not concern all parts, so each of them repeats the request for itself.
		for _, p := range r.dissolve() {
			p.catchUp()
		}
	case err != nil:
		r.retry(req)
	default:
		r.accept(req, reply)
	}
}

// retry repeats a request to which the range has not responded.
func (r *reader) retry(req *wire.ChangesRequest) {
	now := r.hub.opts.Store.Clock().Coarse()
	r.failedAt = cmp.Or(r.failedAt, now)
	// A single failure after a long time means only that this process was paused.
	keepsFailing := now.Sub(r.failedAt) >= pollTimeout/2
	if keepsFailing && now.Sub(r.closedAt) >= StallTimeout {
		r.stall()
	}
	if req.Close {
		r.mustClose = true
	}
	request := r.request
	r.hub.after(retryDelay, func() {
		if request == r.request {
			r.read()
		}
	})
}

// accept distributes a reply, and starts the next request.
func (r *reader) accept(req *wire.ChangesRequest, reply *wire.Changes) {
	now := r.hub.opts.Store.Clock().Coarse()
	// The reply refreshes all watches that wait for the range. Those that still wait ask again.
	r.stopCloseTimer()
	r.mustClose = false
	r.failedAt = 0
	r.exhausted = !req.From.Before(reply.Next)
	if r.position.Before(reply.Next) {
		r.closeDelay = minCloseDelay
		r.heldAt = 0
	} else if req.Close {
		r.heldBack(reply, now)
	}
	if req.Close {
		r.closedAt = now
	}
	r.distribute(reply)
	switch {
	case r.count == 0: // the reader has ended with its last part
	case r.absorbed():
		r.redistribute()
	default:
		r.read()
	}
}

// heldBack records that a request to raise the closed timestamp has not advanced the reader.
func (r *reader) heldBack(reply *wire.Changes, now clock.Mono) {
	r.closeDelay = min(2*r.closeDelay, maxCloseDelay)
	r.heldAt = cmp.Or(r.heldAt, now)
	switch {
	case !r.exhausted: // the request went back for a joining part, and has advanced that part
	case reply.More: // a large delete is writing its tombstones, which is no stall
		r.heldAt = 0
	case now.Sub(r.heldAt) >= StallTimeout:
		r.heldAt = now
		r.stall()
	}
}

// absorbed reports whether the reader's range has been merged into another. The long polls of two
// readers of one range would keep ending each other.
func (r *reader) absorbed() bool {
	rt, ok := r.hub.opts.Router.CachedRoute(r.span.Start)
	return ok && rt.Desc.Range != r.id.id
}

func (r *reader) stall() {
	for _, p := range r.parts.all(nil) {
		p.watch.stream.stall()
	}
}

// redistribute hands the parts to the readers of the ranges that own their keys now.
func (r *reader) redistribute() {
	for _, p := range r.dissolve() {
		r.hub.place(p)
	}
}

// dissolve removes all parts, and returns them.
func (r *reader) dissolve() []*part {
	parts := r.parts.all(nil)
	for _, p := range parts {
		r.remove(p)
	}
	return parts
}

// await records that a watch cannot proceed until this range's closed timestamp rises.
func (r *reader) await(p *part) {
	if p.awaited {
		return
	}
	p.setAwaited(true)
	r.awaited = append(r.awaited, p)
	if r.closeTimer != nil {
		return
	}
	var timer router.Timer
	timer = r.hub.after(r.closeDelay, func() {
		if r.closeTimer != timer {
			return // the timer was stopped while this callback waited for the lock
		}
		r.closeTimer = nil
		r.mustClose = true
		if r.polling {
			r.read()
		}
	})
	r.closeTimer = timer
}

func (r *reader) stopCloseTimer() {
	if r.closeTimer != nil {
		r.closeTimer.Stop()
		r.closeTimer = nil
	}
}
